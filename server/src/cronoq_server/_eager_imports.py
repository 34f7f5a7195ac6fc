"""Keeps this package's imports eager under `-X lazy_imports=all`.

Generated protobuf modules are imported for their side effects.
"""

import sys
from typing import Any

_PACKAGE = __name__.partition(".")[0]


def _install() -> None:
    earlier = sys.get_lazy_imports_filter()

    def may_be_lazy(importer: str | None, *rest: Any) -> bool:
        name = importer or ""
        if name.partition(".")[0] == _PACKAGE or name.endswith(("_pb2", "_pb2_grpc")):
            return False
        return earlier is None or bool(earlier(name, *rest))

    sys.set_lazy_imports_filter(may_be_lazy)


if sys.get_lazy_imports() == "all":
    _install()

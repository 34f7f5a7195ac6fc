"""Makes the Python SDK importable: the installed one, or else the copy in the server's wheel."""

import sys
from importlib.util import find_spec
from pathlib import Path

if find_spec("cronoq") is None:
    sys.path.append(str(Path(__file__).parent.parent / "_bundled"))

try:
    import cronoq._embedding  # noqa: F401
except ImportError as error:
    raise ImportError(
        "the embedded scheduler needs the cronoq Python SDK of the same release as cronoq-server; "
        f"install or upgrade it ({error})"
    ) from error

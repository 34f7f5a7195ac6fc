"""The hint for an installation without the extra `cli`."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def requiring_extra() -> Iterator[None]:
    """Exits with a hint if an import in the block lacks a package of the extra `cli`."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name not in ("typer", "rich", "textual", "click"):
            raise
        hint = "in a clone of cronoq, run pip install './sdk-python[cli]'"
        print(f"cronoq: {error.name} is missing: {hint}", file=sys.stderr)
        sys.exit(2)

"""The Python packages of a release, from the repository's history."""

from __future__ import annotations

import atexit
import functools
import os
import shutil
import subprocess
import tempfile
import zipfile
from pathlib import Path

LATEST = "ccfe025a"
SOURCES = ("server/src", "sdk-python/src")


@functools.cache
def released_tree(commit: str) -> Path:
    """Extracts a release once per process, so that its modules are compiled only once."""
    tree = Path(tempfile.mkdtemp(prefix="cronoq-released-"))
    atexit.register(shutil.rmtree, tree, ignore_errors=True)
    command = ["git", "archive", f"--output={tree / 'sources.zip'}", commit, *SOURCES]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True)
    with zipfile.ZipFile(tree / "sources.zip") as sources:
        sources.extractall(tree)
    return tree


def released_path(commit: str) -> str:
    """Returns the `PYTHONPATH` that imports a release."""
    return os.pathsep.join(str(released_tree(commit) / each) for each in SOURCES)

"""Skips a linter whose inputs have not changed since it last passed. Never used for tests.

    python -m tools.cached FOLDER COMMAND...

The command runs in the folder. The cache key covers the command, its `--version` and the contents
of the folder's files, including lock files, so a result holds in any checkout.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path


def cache_key(folder: Path, command: Sequence[str]) -> str:
    """Return a hash of everything that the command's result depends on."""
    version = subprocess.check_output([command[0], "--version"], cwd=folder)
    git = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    files = {
        name: hashlib.sha256((folder / name).read_bytes()).hexdigest()
        for name in sorted(subprocess.check_output(git, cwd=folder, text=True).split("\0"))
        if (folder / name).is_file()
    }
    return hashlib.sha256(repr((list(command), version, files)).encode()).hexdigest()


def run(folder: Path, command: Sequence[str], cache: Path) -> int:
    """Run the command unless it is known to pass, and return its exit code."""
    key = cache_key(folder, command)
    if (cache / key).exists():
        print(f"{' '.join(command)}: passed before with the same files")
        return 0
    code = subprocess.call(command, cwd=folder)
    if code == 0 and key == cache_key(folder, command):  # no file was edited meanwhile
        cache.mkdir(parents=True, exist_ok=True)
        (cache / key).touch()
    return code


if __name__ == "__main__":
    sys.exit(run(Path(sys.argv[1]), sys.argv[2:], Path(os.environ["CRONOQ_CACHE"]) / "linted"))

"""Builds the distributable file of each package from a snapshot of the repository."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from tools.release.places import export, need, run


def snapshot(place: Path) -> Path:
    """Commit the tracked files, with their uncommitted changes, to a new git repository."""
    repo = export(".", place / "cronoq")
    settings = ("user.name=cronoq", "user.email=cronoq@example.com", "commit.gpgsign=false")
    git = [need("git"), *(word for setting in settings for word in ("-c", setting))]
    run(*git, "init", "--quiet", cwd=repo)
    run(*git, "add", "--all", "--force", cwd=repo)
    run(*git, "commit", "--quiet", "--message", "Snapshot", cwd=repo)
    run(*git, "repack", "-adq", "--window=0", cwd=repo)  # or each clone searches for deltas
    return repo


def build(repo: Path, dist: Path, version: str, names: Sequence[str]) -> None:
    """Write the files of the named packages to `dist`."""
    if "python" in names:
        for folder in ("server", "sdk-python"):
            wheel = ("hatchling", "build", "--target", "wheel", "--directory", str(dist))
            run(sys.executable, "-m", *wheel, cwd=repo / folder)
    if "go" in names:
        name = f"cronoq-go-{version}"
        options = (f"--prefix={name}/", f"--output={dist / name}.tar.gz")
        run(need("git"), "archive", *options, "HEAD:sdk-go", cwd=repo)
    if "npm" in names:
        options = ("--prefer-offline", f"--pack-destination={dist}")
        run(need("npm"), "pack", *options, cwd=repo / "sdk-typescript")
    if "crate" in names:
        target = repo.parent / "target"
        options = ("--no-verify", f"--target-dir={target}")
        run(need("cargo"), "package", *options, cwd=repo / "sdk-rust")
        shutil.copy(target / f"package/cronoq-{version}.crate", dist)

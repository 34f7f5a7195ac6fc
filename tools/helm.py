"""Installs and caches the Helm binary that checks the chart.

It is pinned, comes from conda-forge or is built by Go, and lives in the user's cache, never in the
checkout. Run as a program it passes its arguments on: ``python -m tools.helm lint PATH``.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

VERSION = "v3.19.0"
PACKAGE = f"helm.sh/helm/v3/cmd/helm@{VERSION}"
BUILD_TIMEOUT_S = 1200


class HelmMissing(Exception):
    """There is no Helm, and none can be built; says why."""


def cache() -> Path:
    """Return the directory that this version is kept in."""
    base = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(base) / "cronoq" / "helm" / VERSION


def helm() -> Path:
    """Return the program, installed if it is not there yet.

    Raises:
        HelmMissing: Go is not installed, or the build failed.
    """
    program = cache() / "helm"
    cache().mkdir(parents=True, exist_ok=True)
    with (cache() / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not program.exists() and not download(program):
            build(program.parent)
    return program


def download(program: Path) -> bool:
    """Link conda-forge's build, which saves minutes of compiling; return whether that worked."""
    if (micromamba := shutil.which("micromamba")) is None:
        return False
    prefix, package = program.parent / "env", f"kubernetes-helm={VERSION.removeprefix('v')}"
    options = ("--quiet", "--yes", "--override-channels", "--channel=conda-forge")
    done = subprocess.run(
        [micromamba, "create", *options, "--prefix", prefix, package],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        check=False,
    )
    if done.returncode == 0:
        program.unlink(missing_ok=True)
        program.symlink_to(prefix / "bin/helm")
    return done.returncode == 0


def build(place: Path) -> None:
    """Build the program into a directory; it appears there whole or not at all."""
    go = shutil.which("go")
    if go is None:
        raise HelmMissing("the chart is checked by Helm, which is built by Go: install Go")
    print(f"building {PACKAGE}", file=sys.stderr)
    environment = {**os.environ, "GOBIN": str(place), "CGO_ENABLED": "0", "GOFLAGS": ""}
    try:
        done = subprocess.run(
            [go, "install", "-ldflags=-s -w", PACKAGE],
            cwd=place,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=BUILD_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise HelmMissing(f"{PACKAGE} was not built within {BUILD_TIMEOUT_S} s") from error
    if done.returncode != 0:
        raise HelmMissing(f"{PACKAGE} cannot be built:\n{done.stderr}")


def run(arguments: Sequence[str], *, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Run Helm without the user's own settings; raise `HelmMissing` if there is none."""
    program = helm()
    home = str(cache() / "home")
    environment = {**os.environ, "HELM_CACHE_HOME": home, "HELM_CONFIG_HOME": home}
    environment |= {"HELM_DATA_HOME": home, "KUBECONFIG": os.devnull}
    return subprocess.run(
        [str(program), *arguments],
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=check,
    )


def main() -> int:
    """Pass the arguments on; return Helm's exit code."""
    try:
        done = run(sys.argv[1:], check=False)
    except HelmMissing as error:
        print(error, file=sys.stderr)
        return 1
    sys.stdout.write(done.stdout)
    sys.stderr.write(done.stderr)
    return done.returncode


if __name__ == "__main__":
    sys.exit(main())

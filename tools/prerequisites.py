"""Provides the programs that the tests need: `./justw setup`, and the first step of `./justw test`.

As root on Debian, it installs the missing packages. Whatever is still missing is listed with the
command that installs it. Tests find these programs through `locate` and install nothing.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Program:
    """A program or its aliases, and the Debian packages or the command that provide it."""

    name: str
    package: str = ""
    command: str = ""
    aliases: tuple[str, ...] = ()


BROWSER = "chromium-headless-shell"

# Debian 12's Go, Node, Rust, Java and Maven are too old.
PROGRAMS = (
    Program("initdb", "postgresql"),
    Program("psql", "postgresql-client"),
    Program("pgbouncer", "pgbouncer"),
    # A full browser also renders its own toolbar for each tab, which costs more than most tests.
    Program(
        BROWSER,
        f"{BROWSER} fonts-liberation",
        aliases=("chromium", "chromium-browser", "google-chrome"),
    ),
    Program("redis-server", "redis-server", aliases=("valkey-server",)),
    Program("mvn", command="install Maven 3.10 or newer (https://maven.apache.org)"),
    Program("javac", command="conda install -c conda-forge openjdk"),
    Program(
        "grpc_csharp_plugin", "protobuf-compiler-grpc libprotobuf-dev", aliases=("micromamba",)
    ),
    Program("strace", "strace"),
    Program("curl", "curl"),
    Program("openssl", "openssl"),
    Program("git", "git"),
    Program("cc", "build-essential"),
    Program("go", command="conda install -c conda-forge go"),
    Program("npm", command="conda install -c conda-forge nodejs"),
    Program("cargo", command="conda install -c conda-forge rust"),
    Program("cargo-clippy", command="rustup component add clippy"),
    Program("cargo-fmt", command="rustup component add rustfmt"),
)


class NotInstalled(Exception):
    """A program is missing; the message says how to install it."""


def find(program: Program) -> str | None:
    """Returns a program's path. `PG_BINDIR` selects a PostgreSQL; the default is the newest."""
    versions = Path("/usr/lib/postgresql").glob("*/bin")
    postgres = sorted(versions, key=lambda path: float(path.parent.name), reverse=True)
    folders = [os.environ.get("PG_BINDIR"), *postgres, os.environ.get("PATH"), "/usr/sbin"]
    path = os.pathsep.join(map(str, filter(None, folders)))
    found = (shutil.which(name, path=path) for name in (program.name, *program.aliases))
    return next(filter(None, found), None)


def locate(name: str) -> str:
    """Returns the path of one of `PROGRAMS`, or raises `NotInstalled`."""
    (program,) = (one for one in PROGRAMS if one.name == name)
    if found := find(program):
        return found
    raise NotInstalled(describe([program]))


def describe(missing: list[Program]) -> str:
    """Names missing programs and the commands that install them."""
    commands = [program.command for program in missing if program.command]
    if packages := [program.package for program in missing if program.package]:
        commands.insert(0, f"sudo apt-get install {' '.join(packages)}")
    names = ", ".join(program.name for program in missing)
    return "\n  ".join([f"The tests need {names}. Install with:", *commands])


def provide(programs: Iterable[Program]) -> list[Program]:
    """Installs missing packages if it can, and returns the programs that are still missing."""
    missing = [program for program in programs if not find(program)]
    packages = [package for program in missing for package in program.package.split()]
    if packages and os.geteuid() == 0 and shutil.which("apt-get"):
        print(f"installing {' '.join(packages)}", flush=True)
        apt = ["apt-get", "-qq", "-o", "DPkg::Lock::Timeout=300", "-o", "Acquire::Retries=3"]
        environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
        for action in (["update"], ["install", "-y", "--no-install-recommends", *packages]):
            subprocess.run([*apt, *action], env=environment, stdout=subprocess.DEVNULL, check=False)
    return [program for program in missing if not find(program)]


if __name__ == "__main__":
    if still_missing := provide(PROGRAMS):
        sys.exit(describe(still_missing))

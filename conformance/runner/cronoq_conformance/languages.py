"""The languages, and how their participants are built and started."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
CONFORMANCE = ROOT / "conformance"


class BuildError(Exception):
    """A participant cannot be built or started."""


@dataclass(frozen=True, slots=True)
class Language:
    """One language's participant.

    Attributes:
        directory: Its working directory.
        environment: Overrides of the runner's environment.
    """

    name: str
    run: tuple[str, ...]
    builds: tuple[tuple[str, ...], ...] = ()
    preload: str = ""
    directory: Path = ROOT
    environment: Mapping[str, str] = field(default_factory=dict)


def external(command: str) -> Language:
    """Returns a participant outside the repository, started as the user's shell would start it.

    Raises:
        ValueError: The command is empty or has an unclosed quote.
    """
    words = tuple(shlex.split(command))
    if not words:
        raise ValueError("the command is empty")
    # ./justw puts its own Python first, where the SDK would shadow generated stubs.
    own = Path(sys.prefix) / "bin"
    path = [entry for entry in os.get_exec_path() if Path(entry) != own]
    modules = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    runner = CONFORMANCE / "runner"
    environment = {
        "PATH": os.pathsep.join(path),
        "PYTHONPATH": os.pathsep.join(m for m in modules if Path(m).resolve() != runner),
    }
    directory = Path(os.environ.get("CRONOQ_CALLER_DIR", ".")).resolve()  # Set by ./justw.
    return Language("external", words, directory=directory, environment=environment)


def cache_directory() -> Path:
    """Returns where built participants are kept between runs. Each checkout has its own."""
    path = CONFORMANCE.parent / "build" / "conformance"
    path.mkdir(parents=True, exist_ok=True)
    return path


def read_languages(*, examples: bool = False) -> list[Language]:
    """Returns the participants of the SDKs, and optionally those of examples, in file order."""
    path = CONFORMANCE / "participants" / "languages.toml"
    cache = str(cache_directory())

    def filled(command: Sequence[str]) -> tuple[str, ...]:
        return tuple(part.replace("{cache}", cache) for part in command)

    found = []
    for name, config in tomllib.loads(path.read_text(encoding="utf-8")).items():
        if config.get("example") and not examples:
            continue
        build = config.get("build", [])
        builds = [build] if build and isinstance(build[0], str) else build
        run, preload = filled(config["run"]), config.get("preload", "")
        found.append(Language(name, run, tuple(map(filled, builds)), preload))
    return found


async def build(languages: Sequence[Language]) -> Mapping[str, tuple[str, ...]]:
    """Builds participants and returns how each is started.

    Raises:
        BuildError: One cannot be built; has its output.
    """
    for language in languages:
        for command in language.builds:
            process = await asyncio.create_subprocess_exec(
                *command,
                cwd=ROOT,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
            )
            output, _ = await process.communicate()
            if process.returncode != 0:
                text = output.decode(errors="replace")
                raise BuildError(f"{language.name}: {' '.join(command)}\n{text}")
    return {language.name: language.run for language in languages}

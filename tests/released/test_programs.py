"""Programs written against the released commits run unchanged.

`steps.*` use what dea2698 added, `sequences.*` what 0.4 and 0.5 added up to ccfe025a, and the
others are for 97c43b6.
The files in `programs/` are frozen: if one fails, fix the product. For a newer API, add a program.
`RELEASED_TREE=PATH` runs them against another checkout and its `.venv`, to show that they pass on
the release they were written for. Compiled programs borrow the conformance participants' manifests,
so that both share their dependency builds.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.released.sources import LATEST, released_path, released_tree

PROGRAMS = Path(__file__).parent / "programs"
TREE = Path(os.environ.get("RELEASED_TREE") or Path(__file__).resolve().parents[2])
BIN = TREE / ".venv" / "bin" if "RELEASED_TREE" in os.environ else Path(sys.executable).parent
PARTICIPANTS = TREE / "conformance" / "participants"

each_program = pytest.mark.parametrize("name", ["program", "steps", "sequences"])


def run(*command: str | Path, timeout: float = 900) -> str:
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run_program(*command: str | Path) -> None:
    """A program checks its own results, and prints `done` at its end."""
    assert run(*command, timeout=110) == "done\n"


def borrow(language: str, *names: str) -> None:
    """Copies a participant's manifests into the working directory."""
    for name in names:
        text = (PARTICIPANTS / language / name).read_text(encoding="utf-8")
        text = text.replace("../../..", str(TREE)).replace(
            '"participant"', '"participant-released"'
        )
        Path(name).write_text(text, encoding="utf-8")


@pytest.fixture(autouse=True)
def _workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(BIN), prepend=os.pathsep)
    monkeypatch.setenv("CRONOQ_TOKEN", "admin-token-of-the-released-programs")
    shutil.copy(PROGRAMS / "cronoq.toml", tmp_path)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A server with the released configuration file; the environment has its addresses."""
    command = ["cronoq-server", "--config", "cronoq.toml", "--grpc-addr", "127.0.0.1:0"]
    with subprocess.Popen(
        command, stderr=subprocess.STDOUT, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        reader = threading.Thread(target=process.stdout.read)
        try:
            log = ""
            while '"server_ready"' not in (line := process.stdout.readline()):
                assert line, log
                log += line
            reader.start()
            ready = json.loads(line)
            monkeypatch.setenv("CRONOQ_ENDPOINT", ready["grpc_addr"])
            monkeypatch.setenv("QUEUE_HTTP", ready["http_addr"])
            yield
        finally:
            process.terminate()
        reader.join()
    assert process.returncode == 0


def test_embedded() -> None:
    """The embedded scheduler."""
    run_program(BIN / "python", PROGRAMS / "embedded.py")


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize(
    "name", ["program.py", "commands.py", "http_calls.py", "steps.py", "sequences.py"]
)
def test_python(name: str) -> None:
    """The Python SDK, both commands, and the HTTP API."""
    run_program(BIN / "python", PROGRAMS / name)


@pytest.mark.parametrize("released", ["server", "sdk"])
def test_the_latest_release_as_a_peer(
    released: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its server serves the current client and worker, and the current server serves its own."""
    old = released_path(LATEST)
    monkeypatch.setenv("PYTHONPATH", old if released == "server" else "")
    request.getfixturevalue("server")
    monkeypatch.setenv("PYTHONPATH", old if released == "sdk" else "")
    imported = run(BIN / "python", "-c", "import cronoq; print(cronoq.__file__)")
    assert imported.startswith(str(released_tree(LATEST))) == (released == "sdk")
    run_program(BIN / "python", PROGRAMS / "sequences.py")


@pytest.mark.usefixtures("server")
@each_program
def test_go(name: str) -> None:
    """The Go SDK."""
    borrow("go", "go.mod", "go.sum")
    shutil.copy(PROGRAMS / f"{name}.go", ".")
    run("go", "build", "-buildvcs=false", "-o", "program", ".")
    run_program("./program")


@pytest.fixture(scope="module")
def typescript_package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The TypeScript SDK and all programs, compiled together so that types are read once."""
    directory = tmp_path_factory.mktemp("typescript")
    run(PARTICIPANTS / "build_typescript.sh", directory)
    package, modules = directory / "sdk-typescript", TREE / "sdk-typescript" / "node_modules"
    # Inside the built package, "cronoq" resolves through its `exports`.
    sources = [shutil.copy(source, package) for source in sorted(PROGRAMS.glob("*.mts"))]
    options = "--strict --skipLibCheck --module nodenext --target es2022 --types node --typeRoots"
    run("node", modules / "typescript/bin/tsc", *options.split(), modules / "@types", *sources)
    return package


@pytest.mark.usefixtures("server")
@each_program
def test_typescript(name: str, typescript_package: Path) -> None:
    """The TypeScript SDK, with its types."""
    run_program("node", typescript_package / f"{name}.mjs")


@pytest.mark.usefixtures("server")
@each_program
def test_rust(name: str) -> None:
    """The Rust SDK."""
    borrow("rust", "Cargo.toml", "Cargo.lock")
    Path("src").mkdir()
    shutil.copy(PROGRAMS / f"{name}.rs", "src/main.rs")
    manifest = Path("Cargo.toml").read_text(encoding="utf-8")
    if "\nserde =" not in manifest:  # typed tasks need it; the lock file has it through the SDK
        with_serde = manifest.replace("[dependencies]", '[dependencies]\nserde = "1"')
        Path("Cargo.toml").write_text(with_serde, encoding="utf-8")
    run("cargo", "build", "--quiet", "--target-dir", "target")
    run_program(Path("target/debug/participant-released").resolve())

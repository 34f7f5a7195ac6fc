"""Each language calls the kinds of the other three through generated definitions.

A program in `generated_kinds/` is both a worker and a caller, so each language is built once. Its
definitions therefore come from `kinds.json`, and a test checks that the workers still declare that.
Compiled programs borrow the conformance participants' manifests, to share their dependency builds.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cronoq import KindSpec, TaskSpec, blocking
from cronoq.cli import app as cli
from tests.conformance.generated_kinds import awkward
from tests.processes import ROOT, running_server

SOURCES = Path(__file__).parent / "generated_kinds"
PARTICIPANTS = ROOT / "conformance/participants"
MODULES = ROOT / "sdk-typescript/node_modules"
LANGUAGES = ("python", "go", "typescript", "rust")
POOLS = "".join(f'[[pools]]\nname = "{language}"\n' for language in LANGUAGES)
RECEIPT = "9007199254740994 1772371845123 paid Köln a:gift,b:- 00ff"
DRAWING = {
    "shape": {"type": "square", "side": 1.5},
    "anchor": [3, "top"],
    "counts": {"7": 2},
    "parts": [
        {"shape": {"type": "circle", "radius": 0.5}, "anchor": [0, ""], "counts": {}, "parts": []}
    ],
}

Command = list[str | Path]


def run(folder: Path, *command: str | Path, status: int = 0, **variables: str) -> str:
    """Runs a command, and returns what it printed."""
    done = subprocess.run(
        command, cwd=folder, env=os.environ | variables, capture_output=True, encoding="utf-8",
        timeout=900, check=False,
    )  # fmt: skip
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout if status == 0 else done.stdout + done.stderr


def generate(language: str, folder: Path, pattern: str) -> list[Path]:
    """Writes a module for each other language's pool, and one with the awkward kinds."""
    export = folder / "awkward.json"
    export.write_text(json.dumps({"kinds": awkward.KINDS}))
    sources = {one: [SOURCES / "kinds.json", "--pool", one] for one in LANGUAGES if one != language}
    files = []
    for name, source in {**sources, "awkward": [export]}.items():
        files.append(folder / pattern.format(name))
        command = ["kinds", "generate", "--language", language, "--out", files[-1], "--from"]
        assert cli.run([str(word) for word in (*command, *source)]) == 0
    return files


def borrow(language: str, folder: Path, *names: str) -> None:
    """Copies a participant's manifests, for a program named `program`."""
    for name in names:
        text = (PARTICIPANTS / language / name).read_text().replace("../../..", str(ROOT))
        text = re.sub(r"^module .*", "module program", text.replace('"participant"', '"program"'))
        (folder / name).write_text(text)


def assert_marked_lines_fail(source: Path, output: str) -> None:
    """The compiler names exactly the lines that end in `// wrong`."""
    lines = enumerate(source.read_text().splitlines(), 1)
    marked = {number for number, line in lines if line.endswith("// wrong")}
    assert set(map(int, re.findall(rf"{source.name}:(\d+):", output))) == marked, output


def build_python(folder: Path) -> Command:
    """The formatter at ruff's width and at this project's, the linter, and mypy."""
    files = generate("python", folder, "{}_kinds.py")
    program = shutil.copy(SOURCES / "program.py", folder)
    for settings in ("--isolated", f"--config={ROOT / 'pyproject.toml'}"):
        run(ROOT, sys.executable, "-m", "ruff", "format", "--no-cache", "--diff", settings, *files)
        run(ROOT, sys.executable, "-m", "ruff", "check", "--no-cache", settings, *files)
    # From the root, so that mypy finds the SDK in its cache.
    run(ROOT, sys.executable, "-m", "mypy", program, *files, MYPYPATH=str(folder))
    return [sys.executable, program]


def build_go(folder: Path) -> Command:
    """The formatter, vet and the compiler."""
    files = generate("go", folder, "{}/kinds.go")
    borrow("go", folder, "go.mod", "go.sum")
    shutil.copy(SOURCES / "main.go", folder)
    assert run(folder, "gofmt", "-d", *files) == ""
    run(folder, "go", "vet", "./...")
    run(folder, "go", "build", "-buildvcs=false", "-o", "program", ".")
    (folder / "wrong").mkdir()
    wrong = Path(shutil.copy(SOURCES / "wrong.go", folder / "wrong"))
    assert_marked_lines_fail(wrong, run(folder, "go", "build", "./wrong", status=1))
    return [folder / "program"]


def build_typescript(folder: Path) -> Command:
    """The formatter, the compiler with the SDK's own settings, and the linter."""
    run(ROOT, PARTICIPANTS / "build_typescript.sh", folder)
    # Inside the built package, "cronoq" resolves through its `exports`.
    package = folder / "sdk-typescript"
    (package / "src").mkdir()
    files = generate("typescript", package / "src", "{}_kinds.ts")
    shutil.copy(SOURCES / "program.mts", package / "src")
    shutil.copy(ROOT / "sdk-typescript/.oxlintrc.json", package)
    settings = json.loads((ROOT / "sdk-typescript/tsconfig.json").read_text())
    settings["compilerOptions"]["outDir"] = "built"
    (package / "tsconfig.json").write_text(json.dumps(settings))
    run(package, MODULES / ".bin/prettier", "--check", *files)
    run(package, "node", MODULES / "typescript-7/bin/tsc")
    run(package, MODULES / ".bin/oxlint", "--deny-warnings", *files)
    return ["node", package / "built/program.mjs"]


def build_rust(folder: Path) -> Command:
    """The formatter, and clippy as the compiler, which saves checking the dependencies."""
    files = generate("rust", folder, "src/{}_kinds.rs")
    borrow("rust", folder, "Cargo.toml", "Cargo.lock")
    with (folder / "Cargo.toml").open("a") as manifest:
        manifest.write('\n[[bin]]\nname = "wrong"\npath = "src/wrong.rs"\n')
        manifest.write('\n[lints.rust]\nwarnings = "deny"\n')
    shutil.copy(SOURCES / "main.rs", folder / "src")
    wrong = Path(shutil.copy(SOURCES / "wrong.rs", folder / "src"))
    run(folder, "rustfmt", "--check", "--edition", "2024", *files)
    build = ("cargo", "build", "--quiet", "--message-format", "short", "--target-dir", "target")
    clippy = {"RUSTC_WORKSPACE_WRAPPER": str(shutil.which("clippy-driver"))}
    run(folder, *build, "--bin", "program", **clippy)
    assert_marked_lines_fail(wrong, run(folder, *build, "--bin", "wrong", status=101, **clippy))
    return [folder / "target/debug/program"]


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Command]:
    """Each language's program. Its definitions pass the linters, and refuse wrong payloads."""
    builders = (build_python, build_go, build_typescript, build_rust)
    pairs = zip(LANGUAGES, builders, strict=True)
    return {language: build(tmp_path_factory.mktemp(language)) for language, build in pairs}


@pytest.fixture(scope="module")
def endpoint(programs: dict[str, Command]) -> Iterator[str]:
    """A server with a worker in each language, each of which has handled a task."""
    with contextlib.ExitStack() as stack:
        address = stack.enter_context(running_server(POOLS, "--grpc-addr", "127.0.0.1:0")).address
        variables = os.environ | {"CRONOQ_ENDPOINT": address}
        for command in programs.values():
            worker = stack.enter_context(subprocess.Popen([*command, "work"], env=variables))
            stack.callback(worker.kill)
        with blocking.Client(address) as client:
            for language in LANGUAGES:
                task = client.submit(TaskSpec("draw", {"drawing": DRAWING}, pool=language))
                assert task.result(timeout=100) == DRAWING
        yield address


@pytest.mark.parametrize("language", LANGUAGES)
def test_it_calls_the_other_three(
    language: str, programs: dict[str, Command], endpoint: str
) -> None:
    """With an id beyond 2^53, a time, an enum and bytes; and with a union, a tuple and a tree."""
    sample = json.dumps({"drawing": DRAWING})
    lines = run(ROOT, *programs[language], "call", sample, CRONOQ_ENDPOINT=endpoint).splitlines()
    assert lines[:3] == [RECEIPT] * 3
    assert list(map(json.loads, lines[3:])) == [DRAWING] * 3


def test_the_workers_declare_what_the_definitions_were_made_from(
    endpoint: str, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """A schema library may change its wording, as long as the definitions stay the same."""

    def printed(*words: str) -> str:
        assert cli.run(["--endpoint", endpoint, "kinds", *words]) == 0
        return capsys.readouterr().out

    (fresh := tmp_path / "kinds.json").write_text(printed("export"))
    for language in LANGUAGES:
        command = ("generate", "--language", language)
        stored = printed(*command, "--from", str(SOURCES / "kinds.json"))
        assert printed(*command) == stored, f"if this is intended, copy {fresh} to {SOURCES}"


def test_a_worker_with_a_generated_definition_keeps_the_declaration(
    programs: dict[str, Command],
) -> None:
    """Each language takes over the pool of the one before it, whose author's schemas stay."""
    records = json.loads((SOURCES / "kinds.json").read_text())["kinds"]
    parts = ("description", "payload_schema", "result_schema")
    declared = {
        one["pool"]: {part: one[part] for part in parts} for one in records if one["name"] == "draw"
    }
    with contextlib.ExitStack() as stack:
        address = stack.enter_context(running_server(POOLS, "--grpc-addr", "127.0.0.1:0")).address
        client = stack.enter_context(blocking.Client(address))
        for pool, fields in declared.items():
            client.declare_kinds(pool, [KindSpec("draw", **fields)])
        variables = os.environ | {"CRONOQ_ENDPOINT": address}
        for command in programs.values():
            worker = stack.enter_context(subprocess.Popen([*command, "take-over"], env=variables))
            stack.callback(worker.kill)
        stored = {}
        for pool in LANGUAGES:
            task = client.submit(TaskSpec("draw", {"drawing": DRAWING}, pool=pool))
            assert task.result(timeout=100) == DRAWING
            kind = client.kind("draw", pool=pool)
            stored[pool] = {part: getattr(kind, part) for part in parts}
    assert stored == declared

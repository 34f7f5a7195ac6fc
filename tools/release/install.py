"""Installs each package outside the checkout, in both ways of docs/install.md, and uses it.

The installation from git is part of the tutorial, which is then followed to its end. The one from a
built file runs the first program of the SDK's README. Every command runs as its page gives it, in a
new project. Download and build caches are shared with the SDKs' own tests.
"""

from __future__ import annotations

import re
import shutil
import sys
import sysconfig
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tools.quickstart import EXPECTED_OUTPUT, README_ADDRESS, ROOT, run_program, serving
from tools.release import tutorial
from tools.release.places import Failed, run

PAGE = ROOT / "docs/install.md"
SECTIONS = {"python": "Server, Python SDK", "go": "Go", "npm": "TypeScript", "crate": "Rust"}
LANGUAGES = {"python": "Python", "go": "Go", "npm": "TypeScript", "crate": "Rust"}
BUILD_SETTINGS = {
    "npm_config_audit": "false",
    "npm_config_prefer_offline": "true",
    # With the SDK's profile and locked versions, Rust's dependencies are already compiled.
    "CARGO_PROFILE_DEV_DEBUG": "false",
}
FIXTURE_TEST = "def test_fixture(cronoq_server):\n    cronoq_server.advance_blocking(60)\n"
MANIFEST = """\
[package]
name = "install-check"
version = "0.1.0"
edition = "2024"

[dependencies]
serde = { version = "1", features = ["derive"] }
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
"""


def commands(package: str) -> list[str]:
    """Return the page's two scripts for a package: from git, and from the built file."""
    section = PAGE.read_text("utf-8").partition(f"\n## {SECTIONS[package]}")[2].split("\n## ")[0]
    scripts = re.findall(r"^```sh\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)
    if len(scripts) != 2:
        raise Failed(f"{PAGE.name} has {len(scripts)} scripts for {package}, expected 2")
    return scripts


def read_block(folder: str, language: str, address: str = README_ADDRESS) -> str:
    """Return the first program in a package's README, pointed at a server."""
    text = (ROOT / folder / "README.md").read_text("utf-8")
    found = re.search(rf"^```{language}\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)
    if found is None or README_ADDRESS not in found[1]:
        raise Failed(f"{folder}/README.md has no program in {language} with {README_ADDRESS}")
    return found[1].replace(README_ADDRESS, address)


def check(place: Path, repo: Path, dist: Path, names: Sequence[str], *, isolated: bool) -> None:
    """Install each named package both ways and use it.

    Args:
        place: An empty directory for the projects.
        repo: A git repository with the sources.
        dist: The built files.
        names: Keys of `SECTIONS`.
        isolated: Whether Python dependencies are installed afresh, instead of borrowed from here.
    """
    env = {"REPO": repo.as_uri(), "DIST": str(dist), **BUILD_SETTINGS}
    sdks = {"go": _go, "npm": _npm, "crate": _crate}

    def check_package(name: str, address: str) -> None:
        from_git, from_file = commands(name)
        first, second = (place / f"{name}-{way}" / "project" for way in ("git", "file"))
        first.mkdir(parents=True)
        second.mkdir(parents=True)
        _tutorial(name, first, from_git, env, isolated=isolated)
        if name == "python":
            output = _python(second, from_file, env, isolated=isolated)
        else:
            output = sdks[name](second, from_file, env, address)
        if output != EXPECTED_OUTPUT:
            raise Failed(f"{name}: expected {EXPECTED_OUTPUT!r}, got {output!r}")

    # The tutorial mostly waits, so two packages are checked at once.
    with (
        serving([sys.executable, "-m", "cronoq_server"], place) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        for checked in [threads.submit(check_package, name, address) for name in names]:
            checked.result()


def _tutorial(
    name: str, project: Path, from_git: str, env: dict[str, str], *, isolated: bool
) -> None:
    """Follow the tutorial. Only Python's reader installs the server; the others use this one."""
    language = LANGUAGES[name]
    heading = "Install the server" if name == "python" else "Write the program"
    script = tutorial.script(heading, language)
    if from_git not in script:
        raise Failed(f"{tutorial.PAGE.name} and {PAGE.name} install {name} differently")
    if name == "python":
        _shell(script, project, env | _make_venv(project, isolated=isolated))
    if name == "crate":
        shutil.copy(ROOT / "sdk-rust/Cargo.lock", project)
    tutorial.follow(language, project, env)


def _shell(script: str, project: Path, env: dict[str, str]) -> None:
    run("bash", "-euo", "pipefail", "-c", script.strip(), cwd=project, env=env)


def _make_venv(project: Path, *, isolated: bool) -> dict[str, str]:
    """Create the project's `venv`, and return the variables with which pip installs into it."""
    venv = project / "venv"
    run(sys.executable, "-m", "venv", "--without-pip", str(venv), cwd=project)
    env = {"PIP_PYTHON": str(venv / "bin/python"), "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
    if not isolated:
        _borrow_dependencies(venv)
        env["PIP_NO_BUILD_ISOLATION"] = "0"  # pip reads 0 as "no isolation"
    return env


def _python(project: Path, script: str, env: dict[str, str], *, isolated: bool) -> str:
    venv = project / "venv"
    python = str(venv / "bin/python")
    env = env | _make_venv(project, isolated=isolated)
    _shell(script, project, env)
    run(str(venv / "bin/cronoq"), "--help", cwd=project)
    with serving([str(venv / "bin/cronoq-server")], project) as address:
        output = run_program(read_block("sdk-python", "python"), python, address, project)
    if isolated:
        (project / "test_fixture.py").write_text(FIXTURE_TEST, "utf-8")
        run("pip", "install", "pytest", cwd=project, env=env)
        run(python, "-m", "pytest", "-q", "-W", "error", "test_fixture.py", cwd=project)
    return output


def _borrow_dependencies(venv: Path) -> None:
    """Make this environment's third-party packages visible in another, but not cronoq itself."""
    borrowed = venv.parent / "borrowed"  # outside the environment, so pip never uninstalls from it
    borrowed.mkdir()
    for entry in Path(sysconfig.get_path("purelib")).iterdir():
        if "cronoq" not in entry.name:
            (borrowed / entry.name).symlink_to(entry)
    (packages,) = venv.glob("lib/python*/site-packages")
    (packages / "borrowed.pth").write_text(f"{borrowed}\n", "utf-8")


def _go(project: Path, script: str, env: dict[str, str], address: str) -> str:
    run("go", "mod", "init", "example.com/program", cwd=project)
    (project / "main.go").write_text(read_block("sdk-go", "go", address), "utf-8")
    _shell(script, project, env)
    return run("go", "run", ".", cwd=project)


def _npm(project: Path, script: str, env: dict[str, str], address: str) -> str:
    (project / "package.json").write_text('{"private": true, "type": "module"}', "utf-8")
    (project / "main.js").write_text(read_block("sdk-typescript", "ts", address), "utf-8")
    _shell(script, project, env)
    return run("node", "main.js", cwd=project)


def _crate(project: Path, script: str, env: dict[str, str], address: str) -> str:
    (project / "src").mkdir()
    (project / "src/main.rs").write_text(read_block("sdk-rust", "rust,no_run", address), "utf-8")
    (project / "Cargo.toml").write_text(MANIFEST, "utf-8")
    shutil.copy(ROOT / "sdk-rust/Cargo.lock", project)
    _shell(script, project, env)
    # A crate's files have a fixed, old mtime: cargo would reuse the build of an earlier run.
    for source in project.glob("third_party/**/*.rs"):
        source.touch()
    return run("cargo", "run", "--quiet", cwd=project, env=env)

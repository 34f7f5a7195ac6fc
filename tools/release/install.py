"""Runs the commands of docs/install.md outside the checkout, then each SDK's quickstart.

Every command runs as the page gives it, in a new project. Download and build caches are shared with
the SDKs' own tests.
"""

from __future__ import annotations

import re
import shutil
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path

from tools.quickstart import (
    EXPECTED_OUTPUT,
    README_ADDRESS,
    ROOT,
    read_quickstart,
    run_program,
    serving,
)
from tools.release.places import Failed, run

PAGE = ROOT / "docs/install.md"
SECTIONS = {"python": "Server, Python SDK", "go": "Go", "npm": "TypeScript", "crate": "Rust"}
FIXTURE_TEST = "def test_fixture(cronoq_server):\n    cronoq_server.advance_blocking(60)\n"
MANIFEST = """\
[package]
name = "install-check"
version = "0.1.0"
edition = "2024"

[dependencies]
serde = { version = "1", features = ["derive"] }
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }

[profile.dev]
debug = "line-tables-only"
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
    """Install each named package both ways and run its quickstart.

    Args:
        place: An empty directory for the projects.
        repo: A git repository with the sources.
        dist: The built files.
        names: Keys of `SECTIONS`.
        isolated: Whether Python dependencies are installed afresh, instead of borrowed from here.
    """
    env = {"REPO": repo.as_uri(), "DIST": str(dist)}
    sdks = {"go": _go, "npm": _npm, "crate": _crate}
    with serving([sys.executable, "-m", "cronoq_server"], place) as address:
        for name in names:
            for number, script in enumerate(commands(name)):
                project = place / f"{name}-{number}" / "project"
                project.mkdir(parents=True)
                if name == "python":
                    output = _python(project, script, env, isolated=isolated)
                else:
                    output = sdks[name](project, script, env, address)
                if output != EXPECTED_OUTPUT:
                    raise Failed(f"{name}: expected {EXPECTED_OUTPUT!r}, got {output!r}")


def _shell(script: str, project: Path, env: dict[str, str]) -> None:
    run("bash", "-euo", "pipefail", "-c", script.strip(), cwd=project, env=env)


def _python(project: Path, script: str, env: dict[str, str], *, isolated: bool) -> str:
    venv = project / "venv"
    python = str(venv / "bin/python")
    run(sys.executable, "-m", "venv", "--without-pip", str(venv), cwd=project)
    env = env | {"PIP_PYTHON": python, "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
    if not isolated:
        _borrow_dependencies(venv)
        env["PIP_NO_BUILD_ISOLATION"] = "0"  # pip reads 0 as "no isolation"
    _shell(script, project, env)
    run(str(venv / "bin/cronoq"), "--help", cwd=project)
    with serving([str(venv / "bin/cronoq-server")], project) as address:
        output = run_program(read_quickstart(), python, address, project)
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
    quick = {"npm_config_audit": "false", "npm_config_prefer_offline": "true"}
    _shell(script, project, env | quick)
    return run("node", "main.js", cwd=project)


def _crate(project: Path, script: str, env: dict[str, str], address: str) -> str:
    (project / "src").mkdir()
    (project / "src/main.rs").write_text(read_block("sdk-rust", "rust,no_run", address), "utf-8")
    # With the SDK's profile and locked versions, the dependencies are already compiled.
    (project / "Cargo.toml").write_text(MANIFEST, "utf-8")
    shutil.copy(ROOT / "sdk-rust/Cargo.lock", project)
    _shell(script, project, env)
    # A crate's files have a fixed, old mtime: cargo would reuse the build of an earlier run.
    for source in project.glob("third_party/**/*.rs"):
        source.touch()
    return run("cargo", "run", "--quiet", cwd=project, env=env)

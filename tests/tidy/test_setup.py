"""What `./justw` provides for the tests: programs, and a cargo cache that checkouts share."""

import os
import shutil
import subprocess

import pytest

from tools.prerequisites import Program, describe, provide
from tools.run_all import ROOT


@pytest.mark.parametrize(("user", "listed"), [(0, ["zz-c"]), (1000, ["zz-a", "zz-b", "zz-c"])])
def test_missing_programs_are_installed_by_root_or_listed(user, listed, tmp_path, monkeypatch):
    """The stand-in for apt-get installs each package as a program of the same name."""
    apt = tmp_path / "apt-get"
    apt.write_text(f'#!/bin/sh\nfor p; do case $p in zz-*) cp "$0" {tmp_path}/$p;; esac; done\n')
    apt.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(os, "geteuid", lambda: user)
    wanted = [Program("zz-a", "zz-a"), Program("zz-b", "zz-b"), Program("zz-c", command="get c")]
    missing = provide([Program("sh", "dash"), *wanted])
    assert [program.name for program in missing] == listed
    assert describe(missing).endswith("zz-a zz-b\n  get c" if user else "with:\n  get c")


def make_checkout(root, body):
    """Writes the justfile, its wrappers and a small crate in the place of the Rust SDK."""
    crate = root / "sdk-rust"
    (crate / "src").mkdir(parents=True)
    (crate / "Cargo.toml").write_text('[package]\nname = "sample"\nedition = "2024"\n')
    (crate / "src/main.rs").write_text(f"fn main() {{\n    {body}\n}}\n")
    (root / "tools").mkdir()
    for file in ("justfile", "tools/rustc-wrapper", "tools/clippy-wrapper"):
        shutil.copy(ROOT / file, root / file)


def just(root, *arguments):
    """Runs just in a checkout, with a cache that it shares with its siblings."""
    env = os.environ | {"CRONOQ_CACHE": str(root.parent)}
    command = [ROOT / ".venv/bin/just", *arguments]
    return subprocess.run(command, cwd=root, env=env, capture_output=True, text=True)


def cargo(root, command):
    """Runs cargo with the justfile's variables."""
    return just(root, "--command", "sh", "-c", f"cd sdk-rust && cargo {command}")


def test_a_clippy_warning_fails_the_rust_sdk(tmp_path):
    """Also after a build without clippy, and after another checkout has passed."""
    clean, warned = tmp_path / "clean", tmp_path / "with a warning"
    make_checkout(clean, "println!();")
    make_checkout(warned, 'println!("");')
    for root in clean, warned:
        assert cargo(root, "test").returncode == 0
    assert just(clean, "sdk-rust").returncode == 0
    failed = just(warned, "sdk-rust")
    assert failed.returncode != 0
    assert "clippy::println_empty_string" in failed.stderr


def test_checkouts_share_the_cargo_cache_without_mixing_their_crates(tmp_path):
    """Both are older than the first build, so cargo alone would take the second for fresh."""
    for name, body in {"first": "", "second": "let unused = 1;"}.items():
        make_checkout(tmp_path / name, f'{body} print!("{name}");')

    for name in ("first", "second", "first"):
        assert cargo(tmp_path / name, "run").stdout == name
    assert "unused" not in cargo(tmp_path / "first", "clippy").stderr
    assert "unused" in cargo(tmp_path / "second", "clippy").stderr

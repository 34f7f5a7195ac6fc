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


def test_checkouts_share_the_cargo_cache_without_mixing_their_crates(tmp_path):
    """Both are older than the first build, so cargo alone would take the second for fresh."""
    for name, body in {"first": "", "second": "let unused = 1;"}.items():
        crate = tmp_path / name / "sdk-rust"
        (crate / "src").mkdir(parents=True)
        (crate / "Cargo.toml").write_text('[package]\nname = "sample"\nedition = "2024"\n')
        (crate / "src/main.rs").write_text(f'fn main() {{ {body} print!("{name}"); }}')
        (tmp_path / name / "tools").mkdir()
        for file in ("justfile", "tools/rustc-wrapper"):
            shutil.copy(ROOT / file, tmp_path / name / file)

    def cargo(checkout, command):
        just = [ROOT / ".venv/bin/just", "--command", "sh", "-c", f"cd sdk-rust && cargo {command}"]
        env = os.environ | {"CRONOQ_CACHE": str(tmp_path)}
        return subprocess.run(
            just, cwd=tmp_path / checkout, env=env, capture_output=True, text=True
        )

    for name in ("first", "second", "first"):
        assert cargo(name, "run").stdout == name
    assert "unused" not in cargo("first", "clippy").stderr
    assert "unused" in cargo("second", "clippy").stderr

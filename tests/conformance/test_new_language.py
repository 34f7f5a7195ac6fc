"""The commands of docs/new-language.md work exactly as they are written."""

import os
import subprocess

import pytest

from tests.processes import running_server
from tools.check_text import ROOT
from tools.doc_blocks import blocks_of, commands_of, shows

CONFIG = '[server]\ngrpc_addr = "127.0.0.1:0"\n'
SEPARATOR = "--- end of command ---"
# Short runs do not repay the optimizing compiler. The JVM's warnings would go among the facts.
JVM_OPTIONS = "-Xlog:disable -XX:TieredStopAtLevel=1 -XX:+UseSerialGC"
# Each scenario starts a JVM, so only one group runs here.
DRAIN_SCENARIOS = f"""
./justw conformance --run "java {JVM_OPTIONS} -cp '$SHOP/target/*' example.Participant" \\
    --quiet --jobs 2 --level core --match 'drain/*'
"""


@pytest.mark.long
def test_the_guide_leads_from_stubs_to_a_conforming_worker(tmp_path):
    """Each command prints what the page shows, and the worker that they build drains correctly."""
    blocks = [b for b in blocks_of(ROOT / "docs/new-language.md") if b.fate == "tested"]
    commands = [command for block in blocks for command in commands_of(block.text)]
    assert commands
    script = "".join(f"{command}\necho '{SEPARATOR}'\n" for command, _ in commands)
    with running_server(CONFIG) as server:
        environment = os.environ | {"CRONOQ_ENDPOINT": server.address, "TMPDIR": str(tmp_path)}
        environment["MAVEN_OPTS"] = f"{JVM_OPTIONS} {os.environ.get('MAVEN_OPTS', '')}"
        done = subprocess.run(
            ["bash", "-euc", script + DRAIN_SCENARIOS],
            cwd=ROOT,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
    assert done.returncode == 0, done.stdout + done.stderr
    *outputs, _ = done.stdout.split(f"{SEPARATOR}\n")
    for (command, shown), output in zip(commands, outputs, strict=True):
        assert shown is None or shows(shown, output), f"{command}\n{output}"

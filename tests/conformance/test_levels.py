"""`--run` tests a participant outside the repository, at the levels that it declares."""

from __future__ import annotations

import shlex
import subprocess
import sys
from xml.etree import ElementTree

import pytest
from cronoq_conformance.languages import CONFORMANCE, ROOT

PYTHON = shlex.quote(sys.executable)
PARTICIPANT = shlex.quote(str(CONFORMANCE / "participants/python/participant.py"))
# Declares two levels and refuses every command.
REFUSES = """
import json, sys
print(json.dumps({"fact": "hello", "levels": ["core", "client"]}), flush=True)
for line in sys.stdin:
    print(json.dumps({"fact": "failed", "id": json.loads(line)["id"]}), flush=True)
"""


def conformance(directory, *arguments):
    """Runs the documented command from a directory."""
    command = [ROOT / "justw", "conformance", *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)


def test_level_selects_scenarios_and_reports_the_rest(tmp_path):
    """Scenarios of other levels are skipped, in the summary and in the JUnit report."""
    report = tmp_path / "report.xml"
    done = conformance(
        tmp_path,
        *("--run", f"{PYTHON} {PARTICIPANT}", "--level", "core"),
        *("--match", "drain/[ow]*", "--junit", report),
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.endswith("external: 2 skipped (2 need resume)\n3 passed, 0 failed\n")
    cases = ElementTree.parse(report).findall("testcase[skipped]")
    assert {case.get("name") for case in cases} == {"owes-nothing", "while-not-connected"}


def test_declared_levels_apply_to_a_program_in_the_callers_directory(tmp_path):
    """A relative path works, and `hello` alone selects the levels."""
    (tmp_path / "my participant.py").write_text(REFUSES)
    done = conformance(tmp_path, "--run", f"{PYTHON} 'my participant.py'", "--match", "drain/[ow]*")
    assert done.returncode == 1
    assert done.stdout.endswith("external: 2 skipped (2 need resume)\n0 passed, 3 failed\n")
    assert done.stderr.count(" s)\n  step 1 ") == done.stderr.count("FAILED") >= 3


def test_list_marks_scenarios_of_certain_languages(tmp_path):
    """An external participant never runs these, so its author need not implement them."""
    done = conformance(tmp_path, "list", "--match", "work/heartbeats-while")
    computing, blocked = done.stdout.splitlines()
    assert "only" not in computing
    assert blocked.endswith("; only python, go, rust)")


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("./missing", "No such file"),
        ("sh -c 'echo no main class >&2'", "no main class"),
        ("echo Starting", "only JSON facts"),
        ("""echo '{"fact": "hello", "levels": ["basic"]}'""", "not ['basic']"),
    ],
)
@pytest.mark.long
def test_a_participant_that_cannot_start_is_reported_once(tmp_path, command, expected):
    """The run ends with the cause, instead of failing every scenario."""
    done = conformance(tmp_path, "--run", command)
    assert done.returncode == 1
    assert done.stderr.count(expected) == 1
    assert "Traceback" not in done.stderr

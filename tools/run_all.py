"""Runs the full check of the repository: its parts, their order, and the summary.

Rules a change must keep:

* quick checks come first, then the long parts, so that none of those runs alone at the end
* ``WIDTH`` parts run side by side, each in a process group of its own
* a part that passes says one line; one that fails shows all of its output
* a digest of the failures follows the parts, since a CI system may keep only the log's end
* the last line is ``N passed, N failed`` over all parts and nothing follows it
* a part that is cut off, runs no test, or skips one where CI asked for it counts as failed

It does not know what a part does: the commands are recipes of the justfile.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
import xml.etree.ElementTree as ElementTree
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor, as_completed, wait
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

from tools.digest import digest, from_output, from_report

ROOT = Path(__file__).resolve().parent.parent
WIDTH = 4  # on two cores: tests with real processes spend much of their time waiting
CHECK_TIMEOUT_S = 1800  # the first run compiles all dependencies
TESTS_TIMEOUT_S = 1500


@dataclass(frozen=True, slots=True)
class Part:
    """One thing to check: a recipe with its arguments, or a set of pytest paths.

    ``after`` names an earlier part that must not run at the same time.
    """

    name: str
    command: tuple[str, ...]
    counts_tests: bool = False
    after: str = ""


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a part ended; ``skipped`` are tests that said they could not run."""

    passed: int
    failed: int
    skipped: int
    seconds: float
    cpu_seconds: float
    output: str
    failures: list[str]


def check(name: str, *command: str) -> Part:
    """Describe a part that counts once."""
    return Part(name, command)


def suite(name: str, *paths: str, after: str = "") -> Part:
    """Describe a part whose tests are counted one by one."""
    command = (sys.executable, "-m", "pytest", "-q", "-m", "not long", *paths)
    return Part(name, command, counts_tests=True, after=after)


def found(folder: str, with_: str = "", without: str | None = None) -> list[str]:
    """Return the test files of a folder whose names have one word in them and not the other."""
    return sorted(
        f"{folder}/{path.name}"
        for path in (ROOT / folder).glob("test_*.py")
        if with_ in path.name and (without is None or without not in path.name)
    )


# This part reinstalls node_modules, which others build with.
TYPESCRIPT = "sdk-typescript"

SDKS = tuple(f"--lang={name}" for name in ("python", "go", "typescript", "rust"))

# In starting order. Parts that mostly wait alternate with parts that compute, and those that take
# cargo's lock are kept apart.
PARTS = (
    check("fmt", "just", "fmt", "--check"),
    check("lint", "just", "lint"),
    check("types", "just", "types"),
    check("layers", "just", "layers"),
    check("generated code", "just", "gen-verify"),
    check("proto lint", "just", "proto-lint"),
    check("proto breaking", "just", "proto-breaking"),
    check(TYPESCRIPT, "just", "sdk-typescript"),
    check("sdk-rust", "just", "sdk-rust"),
    suite("e2e", "tests/e2e"),
    check("sdk-go", "just", "sdk-go"),
    suite("sim", "tests/sim"),
    Part(
        "conformance",
        ("just", "conformance", "--quiet", *SDKS),
        counts_tests=True,
        after=TYPESCRIPT,
    ),
    # These tests cut connections at any point. Under load a socket has outlived its event loop,
    # which is a warning here and an error in all other parts.
    suite(
        "stores postgres", "-Wdefault::ResourceWarning", *found("tests/stores", with_="postgres")
    ),
    suite("api", "tests/api"),
    suite("integrations", "tests/integrations", after=TYPESCRIPT),
    suite("sdk-python", "sdk-python/tests", "tests/cli"),
    suite("console", "tests/console"),
    suite("new language", "tests/conformance", after="conformance"),
    suite("deploy", "tests/deploy", after=TYPESCRIPT),
    suite("released", "tests/released", after=TYPESCRIPT),
    suite("engine", "tests/engine"),
    suite("campaigns", "tests/campaigns"),
    suite("stores", *found("tests/stores", without="postgres")),
    suite("sharding", "tests/sharding"),
    suite("docs", "tests/docs"),
    suite("outbox", "tests/outbox"),
    suite("server", *found("tests")),
    suite("bench", "tests/bench"),
    suite("feeds", "tests/feeds"),
    suite("figures", "tests/figures"),
    suite("store copy", "tests/store_copy"),
    suite("tidy", "tests/tidy"),
    suite("runtime", "tests/runtime"),
    suite("parsers", "tests/parsers"),
    suite("ha", "tests/ha"),
)


def count_tests(report: Path) -> tuple[int, int, int]:
    """Read a JUnit report and return the numbers of passed, failed and skipped tests."""
    if not report.exists():
        return 0, 0, 0
    passed = failed = skipped = 0
    for case in ElementTree.parse(report).getroot().iter("testcase"):
        if case.find("failure") is not None or case.find("error") is not None:
            failed += 1
        elif case.find("skipped") is not None:
            skipped += 1
        else:
            passed += 1
    return passed, failed, skipped


# The process groups that are under way: whoever ends the check ends them, too.
LIVE: set[int] = set()


def end_all(number: int, _frame: FrameType | None) -> None:
    """End every part and this process, as a signal asks."""
    for group in list(LIVE):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(group, signal.SIGKILL)
    os._exit(128 + number)


def run_bounded(command: Sequence[str], timeout_s: float) -> tuple[int, str, float]:
    """Run a command and return its exit code, output and CPU seconds.

    At the timeout its whole group is killed. CPU time includes descendants that were waited for.
    """
    with (
        tempfile.TemporaryFile("a+", errors="replace") as log,
        subprocess.Popen(
            command,
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        ) as process,
        ThreadPoolExecutor(1) as waiter,
    ):
        LIVE.add(process.pid)
        ended = waiter.submit(os.wait4, process.pid, 0)
        note = ""
        if wait([ended], timeout_s).not_done:
            os.killpg(process.pid, signal.SIGKILL)
            note = f"\ncut off after {timeout_s:.0f} s\n"
        _, status, usage = ended.result()
        LIVE.discard(process.pid)
        process.returncode = os.waitstatus_to_exitcode(status)
        log.seek(0)
        return process.returncode, log.read() + note, usage.ru_utime + usage.ru_stime


def run_part(part: Part, reports: Path) -> Outcome:
    """Run one part and return its outcome."""
    begun = time.monotonic()
    report = reports / f"{part.name}.xml"
    if not part.counts_tests:
        code, output, cpu_s = run_bounded(part.command, CHECK_TIMEOUT_S)
        passed, failed, skipped = int(code == 0), int(code != 0), 0
    else:
        code, output, cpu_s = run_bounded((*part.command, f"--junitxml={report}"), TESTS_TIMEOUT_S)
        passed, failed, skipped = count_tests(report)
        if code != 0 and failed == 0:
            failed = 1  # it crashed, was cut off, or found nothing to run
        if skipped and os.environ.get("CI"):
            failed += skipped  # in CI everything that tests need is expected to be there
    failures = []
    if failed:
        failures = from_report(report) or from_output(output)
    return Outcome(passed, failed, skipped, time.monotonic() - begun, cpu_s, output, failures)


def run_after(earlier: Future[Outcome] | None, part: Part, reports: Path) -> Outcome:
    """Run a part once an earlier one, if there is one, has ended."""
    if earlier is not None:
        wait([earlier])
    return run_part(part, reports)


def announce(part: Part, outcome: Outcome) -> None:
    """Print a part's line, after its output if it failed."""
    if outcome.failed:
        print(f"----- {part.name}: {' '.join(part.command)}")
        print(outcome.output.rstrip())
        print("-----")
    verdict = "FAILED" if outcome.failed else "ok"
    counts = f"{outcome.passed} passed, {outcome.failed} failed"
    skips = f", {outcome.skipped} SKIPPED" if outcome.skipped else ""
    times = f"{outcome.seconds:.1f} s, CPU {outcome.cpu_seconds:.1f} s"
    print(f"{verdict:<6} {part.name:<22} {counts}{skips} ({times})", flush=True)


def select(names: Sequence[str]) -> list[Part]:
    """Return the parts with these names, all of them for none; an unknown name is an error."""
    unknown = sorted(set(names) - {part.name for part in PARTS})
    if unknown:
        known = ", ".join(part.name for part in PARTS)
        sys.exit(f"no such part: {', '.join(unknown)} (there are: {known})")
    return [part for part in PARTS if not names or part.name in names]


def main(names: Sequence[str]) -> int:
    """Run the named parts, or all, and return the exit code."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, end_all)
    parts = select(names)
    begun = time.monotonic()
    passed = failed = 0
    with tempfile.TemporaryDirectory() as reports, ThreadPoolExecutor(WIDTH) as pool:
        runs: dict[str, Future[Outcome]] = {}
        for part in parts:
            runs[part.name] = pool.submit(run_after, runs.get(part.after), part, Path(reports))
        part_of = {runs[part.name]: part for part in parts}
        for run in as_completed(part_of):
            part, outcome = part_of[run], run.result()
            announce(part, outcome)
            passed += outcome.passed
            failed += outcome.failed
    cpu_s = sum(run.result().cpu_seconds for run in runs.values())
    print(f"took {time.monotonic() - begun:.0f} s, CPU {cpu_s:.0f} s")
    for line in digest({name: run.result().failures for name, run in runs.items()}):
        print(line)
    print(f"{passed} passed, {failed} failed", flush=True)
    return 0 if passed and not failed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""The command line of the conformance suite.

    ./justw conformance [run] [--lang L] [--match PATTERN] [--json] [--junit FILE] [--jobs N]
    ./justw conformance --run 'COMMAND' [--level LEVEL]
    ./justw conformance list [--match PATTERN] [--level LEVEL]
    ./justw conformance explain RULE
    ./justw conformance --mutants

The last line of a run is `N passed, N failed`; the exit code is 0 if none failed.
"""

from __future__ import annotations

import argparse
import asyncio
import fnmatch
import os
import sys
from collections.abc import Sequence
from pathlib import Path

# Scenarios make handshakes fail on purpose. gRPC reads this variable when it is imported.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")

from .languages import CONFORMANCE, ROOT, BuildError, Language, external, read_languages
from .mutants import main as run_mutants
from .report import (
    Outcome,
    as_json,
    failure_message,
    page,
    read_known,
    skipped,
    stale,
    table,
    with_summary,
    write_junit,
)
from .run import VERBS, run_all
from .scenario import LEVELS, Scenario, read_scenarios

JOBS = 12
PAGE = ROOT / "conformance" / "RESULTS.md"
README = ROOT / "README.md"


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Reads the command line."""
    parser = argparse.ArgumentParser(prog="./justw conformance", description=__doc__)
    parser.add_argument("command", nargs="?", default="run", choices=("run", "list", "explain"))
    parser.add_argument("rule", nargs="?", help="for explain: a rule's id, such as RR-07")
    parser.add_argument("--lang", action="append", help="only this language; may come twice")
    parser.add_argument(
        "--run", metavar="COMMAND", type=participant, help="test the participant that this starts"
    )
    parser.add_argument(
        "--level",
        action="extend",
        type=level_list,
        help=f"only these levels, separated by commas: {', '.join(LEVELS)}",
    )
    parser.add_argument(
        "--match",
        default="*",
        help="only scenarios whose group/name has this text or pattern",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.add_argument("--junit", "--junitxml", metavar="FILE", help="write a JUnit report")
    parser.add_argument("--jobs", type=int, default=JOBS, help=f"how many at once ({JOBS})")
    parser.add_argument("--quiet", action="store_true", help="only failures and the table")
    parser.add_argument(
        "--write-page", action="store_true", help="write the results into the documentation"
    )
    parser.add_argument(
        "--mutants", action="store_true", help="check that the suite detects faulty SDKs"
    )
    options = parser.parse_args(arguments)
    if options.run and (options.lang or options.mutants):
        parser.error("--run cannot be combined with --lang or --mutants")
    if options.write_page and (options.run or options.level):
        parser.error("--write-page cannot be combined with --run or --level")
    options.level = options.level or LEVELS
    return options


def participant(command: str) -> Language:
    """Parses the value of `--run`."""
    try:
        return external(command)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def level_list(value: str) -> list[str]:
    """Parses the value of `--level`."""
    levels = value.split(",")
    if not set(levels) <= set(LEVELS):
        raise argparse.ArgumentTypeError(f"{value!r}: choose from {', '.join(LEVELS)}")
    return levels


def selected(scenarios: Sequence[Scenario], pattern: str) -> list[Scenario]:
    """Returns the scenarios whose full name matches a pattern or contains it."""
    return [
        scenario
        for scenario in scenarios
        if fnmatch.fnmatchcase(scenario.full_name, pattern) or pattern in scenario.full_name
    ]


def explain(scenarios: Sequence[Scenario], rule: str | None) -> int:
    """Prints the scenarios of a rule."""
    found = [scenario for scenario in scenarios if rule in scenario.rules]
    for scenario in found:
        print(f"{scenario.full_name}: {scenario.title}")
    if not found:
        print(f"no scenario proves {rule}")
    return 0 if found else 1


def print_outcome(outcome: Outcome) -> None:
    """Prints one outcome as it comes, with the failed step in case the run is interrupted."""
    word = "ok    " if outcome.is_expected else "FAILED"
    name = f"{outcome.scenario.full_name} [{outcome.language}]"
    print(f"{word} {name} ({outcome.seconds:.1f} s)", file=sys.stderr, flush=True)
    if outcome.failure and not outcome.is_expected:
        print(f"  {outcome.failure.splitlines()[0]}", file=sys.stderr, flush=True)


def run(options: argparse.Namespace, scenarios: list[Scenario], languages: list[Language]) -> int:
    """Runs the selected scenarios, prints the results and returns the exit code."""
    names = [language.name for language in languages]
    known = read_known(CONFORMANCE / "known_failing", names)
    chosen = selected(scenarios, options.match)
    quiet = options.quiet or options.json
    progress = (lambda _: None) if quiet else print_outcome
    outcomes = asyncio.run(
        run_all(chosen, languages, known, options.jobs, progress, levels=options.level)
    )
    bad = [outcome for outcome in outcomes if not outcome.is_expected]
    failures = [failure_message(outcome) for outcome in bad] + stale(known, scenarios)
    if options.junit:
        write_junit(outcomes, Path(options.junit))
    if options.write_page:
        PAGE.write_text(page(outcomes, names), encoding="utf-8")
        written = with_summary(README.read_text(encoding="utf-8"), outcomes, names)
        README.write_text(written, encoding="utf-8")
    if options.json:
        print(as_json(outcomes))
    else:
        for text in failures:
            print(text, end="\n\n")
        print(table(outcomes, names), *skipped(outcomes, names), sep="\n")
    failed = len(failures)
    ran = sum(not outcome.missing_levels for outcome in outcomes)
    print(f"{ran - len(bad)} passed, {failed} failed", flush=True)
    return 0 if ran and not failed else 1


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the command and returns the exit code."""
    options = parse(arguments)
    scenarios = read_scenarios(CONFORMANCE / "scenarios", frozenset(VERBS))
    if options.command == "explain":
        return explain(scenarios, options.rule)
    if options.command == "list":
        for scenario in selected(scenarios, options.match):
            if scenario.levels <= set(options.level):
                marks = [level for level in LEVELS if level in scenario.levels] + [*scenario.rules]
                only = f"; only {', '.join(scenario.languages)}" if scenario.languages else ""
                print(f"{scenario.full_name}: {scenario.title} ({', '.join(marks)}{only})")
        return 0
    languages = [options.run] if options.run else read_languages(examples=True)
    unknown = set(options.lang or ()) - {language.name for language in languages}
    if unknown:
        print(f"no such language: {', '.join(sorted(unknown))}", file=sys.stderr)
        return 2
    if options.lang:
        languages = [language for language in languages if language.name in options.lang]
    if options.mutants:
        return run_mutants(scenarios, options.jobs)
    try:
        return run(options, scenarios, languages)
    except BuildError as error:
        print(error, file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())

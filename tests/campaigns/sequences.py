"""Numbered messages to sequences from all SDKs, while handlers fail and processes are killed.

Every sequence must see its numbers in order, without overlap or gap. One that supersedes may skip
numbers, but must process its last.
"""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import tempfile
from contextlib import ExitStack
from pathlib import Path

from cronoq_conformance.languages import build, read_languages

from tests.campaigns._sequences_record import violations
from tests.campaigns._sequences_runner import Plan, run_scenario
from tests.e2e.backend import SHORT, PostgresBackend, SqliteBackend
from tests.stores.pg import running_cluster

SHOWN_MAX = 20


def main(arguments: list[str]) -> int:
    """Returns 1 if an invariant was violated."""
    known = {language.name: language for language in read_languages()}
    parser = argparse.ArgumentParser(prog="campaign sequences", description=__doc__)
    parser.add_argument("--store", choices=("sqlite", "postgres"), default="sqlite")
    parser.add_argument("--languages", nargs="+", choices=known, default=list(known))
    parser.add_argument("--timeout-s", type=float, default=900)
    for name, value in dataclasses.asdict(Plan()).items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=int, default=value)
    options = vars(parser.parse_args(arguments))
    store, timeout_s = options.pop("store"), options.pop("timeout_s")
    commands = asyncio.run(build([known[name] for name in options.pop("languages")]))
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        settings = SqliteBackend(directory, SHORT, None).store
        if store == "postgres":
            cluster = stack.enter_context(running_cluster())
            settings = PostgresBackend(cluster, "sequences", SHORT, None, None).store
        plan = Plan(**options)
        outcome = asyncio.run(run_scenario(directory, settings, commands, plan, timeout_s))
    broken = violations(outcome.runs, plan.messages)
    print(", ".join(f"{count} {what}" for what, count in sorted(outcome.counts.items())))
    verdict = f"{'BROKEN' if broken else 'ok'}: {len(broken)} violations"
    print(*broken[:SHOWN_MAX], verdict, sep="\n")
    return 1 if broken else 0

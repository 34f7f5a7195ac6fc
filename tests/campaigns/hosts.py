"""A long campaign of network faults between hosts.

`./justw campaign hosts [--store S] [--episodes N] [--parts N] [--seed S] [--only FAULT] [--save]`
puts the database, servers, clients and workers into network namespaces, and injects faults under
load. It checks their history against a model of a task, the database's audit log, and the features'
load. The checker needs Go; without root, relays replace the namespaces.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path
from typing import Any

from tests.campaigns._hosts_faults import FAULTS
from tests.campaigns._hosts_network import has_netem
from tests.campaigns._hosts_runner import STORES, Runner, create_hosts, public_folder
from tests.campaigns._summary import Summary, add_save_option

CHECKER = Path(__file__).parent / "history"

BROKEN = (AssertionError, TimeoutError, RuntimeError)
"""The exceptions of a violated invariant."""


class NoGo(Exception):
    """The history checker cannot be built."""


def build_checker(folder: Path) -> Path:
    """Builds the history checker, or raises `NoGo`."""
    if shutil.which("go") is None:
        raise NoGo("the history checker is written in Go: install it (1.24 or newer)")
    program = folder / "history"
    done = subprocess.run(
        ("go", "build", "-o", str(program), "."), cwd=CHECKER, capture_output=True, text=True
    )
    if done.returncode:
        raise NoGo(done.stderr)
    return program


async def run_part(
    store: str, seed: str, options: argparse.Namespace, program: Path, summary: Summary
) -> None:
    """Runs and checks one part, and adds it to the summary."""
    with public_folder() as folder:
        async with create_hosts(relays=options.relays) as net:
            runner = Runner(store, folder, seed, net)
            try:
                terms = await runner.run(options.episodes, options.only or [])
                verdict = await asyncio.to_thread(explain, program, folder)
            except BROKEN:
                if options.keep:
                    shutil.copytree(
                        folder,
                        options.keep / f"{store}-{seed}",
                        ignore=lambda _, names: {"database", "history"} & set(names),
                        dirs_exist_ok=True,
                    )
                raise
    summary.faults.update(runner.injected)
    summary.counts.update(runner.features, terms=terms, **verdict)


def explain(program: Path, folder: Path) -> dict[str, Any]:
    """Asserts that the recorded history is linearizable."""
    files = sorted(map(str, folder.glob("*.ndjson")))
    done = subprocess.run((str(program), *files), capture_output=True, text=True)
    assert done.returncode == 0, f"{done.stdout}{done.stderr}"
    found = json.loads(done.stdout)
    return {"operations": found["operations"], "tasks": found["acknowledged"]}


def read(arguments: list[str]) -> argparse.Namespace:
    """Reads the command line."""
    parser = argparse.ArgumentParser(prog="./justw campaign hosts", description=__doc__)
    parser.add_argument("--store", choices=STORES, default="postgres")
    parser.add_argument("--episodes", type=int, default=20, help="faults of each part")
    parser.add_argument("--parts", type=int, default=1, help="sets of hosts, one after another")
    parser.add_argument(
        "--seed", type=int, default=1, help="of the first part; decides the moments"
    )
    parser.add_argument("--only", choices=[fault.name for fault in FAULTS], action="append")
    parser.add_argument("--relays", action="store_true", help="do without namespaces")
    parser.add_argument("--keep", type=Path, help="where to save the histories of a failed run")
    add_save_option(parser)
    return parser.parse_args(arguments)


def main(arguments: list[str]) -> int:
    """Returns 1 if an invariant was violated, and 2 if the campaign could not run."""
    options = read(arguments)
    with tempfile.TemporaryDirectory() as name:
        try:
            program = build_checker(Path(name))
        except NoGo as reason:
            print(reason, file=sys.stderr)
            return 2
        summary = Summary("hosts", options.store)
        if not options.relays and not has_netem():
            print("this kernel has no netem; a wire spoils packets in its place", flush=True)
        for seed in map(str, range(options.seed, options.seed + options.parts)):
            try:
                asyncio.run(run_part(options.store, seed, options, program, summary))
            except BROKEN:
                summary.failures += 1
                print(f"BROKEN: seed {seed}\n{traceback.format_exc()}", flush=True)
    possible = {fault.name for fault in FAULTS if options.store in fault.stores}
    if options.save and (missing := sorted(possible - summary.faults.keys())):
        summary.finish(saves=False)
        needs = "all faults need enough --episodes, root, ip, iptables and libfaketime"
        print(f"not saved, since the run lacks {', '.join(missing)}: {needs}", file=sys.stderr)
        return 1 if summary.failures else 2
    return summary.finish(saves=options.save)

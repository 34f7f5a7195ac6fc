"""What a campaign saves for the reliability page; `./justw bench page` makes the table."""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Iterable

from tests.bench.environment import describe, save


def add_save_option(parser: argparse.ArgumentParser) -> None:
    """Adds `--save` to a campaign's command line."""
    parser.add_argument("--save", action="store_true", help="save the summary for the manual")


class Summary:
    """The sums of one campaign on one store.

    Attributes:
        counts: How much happened, by name.
        faults: How often each kind of fault was injected.
        failures: How many runs or checks failed.
    """

    def __init__(self, campaign: str, store: str = "") -> None:
        self._name = "-".join(filter(None, ("campaign", campaign, store)))
        self._head = describe(self._name) | {"store": store}
        self.counts: Counter[str] = Counter()
        self.faults: Counter[str] = Counter()
        self.failures = 0

    def finish(self, *, saves: bool) -> int:
        """Prints the last line, saves if asked to, and returns the exit code."""
        figures = [(self.faults.total(), "faults")] if self.faults else []
        figures += [(count, name) for name, count in self.counts.items()]
        verdict = f"BROKEN ({self.failures} failures)" if self.failures else "ok"
        print(f"{verdict}: {_listed(figures)}", flush=True)
        if saves:
            sums = {"counts": self.counts, "faults": self.faults, "failures": self.failures}
            save(self._head | sums, self._name)
        return int(bool(self.failures))


def _listed(figures: Iterable[tuple[int, str]]) -> str:
    return ", ".join(f"{count} {name.replace('_', ' ')}" for count, name in figures)

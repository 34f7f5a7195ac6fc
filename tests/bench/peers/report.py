"""Renders a comparison as the manual's tables and chart."""

from __future__ import annotations

from typing import Any

from tests.bench import picture
from tests.bench.environment import RESULTS

Result = dict[str, Any]
COLUMNS = (
    ("application", "through_bulk_per_s"),
    ("identical", "through_identical_per_s"),
    ("sequenced", "through_sequenced_per_s"),
    ("production", "through_production_per_s"),
    ("single submits", "through_single_per_s"),
)


def measured(result: Result) -> list[Result]:
    """The peers that have figures, the quickest first."""
    there = [peer for peer in result["peers"] if "error" not in peer]
    return sorted(there, key=lambda peer: -float(peer["through_bulk_per_s"]))


def grouped(number: float) -> str:
    """A whole number with its thousands apart."""
    return f"{number:,.0f}".replace(",", " ")


def rows(result: Result) -> list[tuple[str, ...]]:
    """One row for each peer, with a head. `--json` has further figures."""
    head = ("system", *(title for title, _ in COLUMNS), "start, ms (p50 / p99)", "memory, MB")
    return [
        (*head, "cronoq is × as fast"),
        *(
            (
                peer["title"],
                *(grouped(peer[name]) if name in peer else "–" for _, name in COLUMNS),
                _latency(peer, "start_idle"),
                grouped(peer["memory_mb"]),
                _factor(peer, result),
            )
            for peer in measured(result)
        ),
    ]


def _factor(peer: Result, result: Result) -> str:
    """Cronoq's end-to-end speed-up: on PostgreSQL for PostgreSQL peers, otherwise on SQLite."""
    store = "postgres" if "postgres" in peer["broker"] else "sqlite"
    ours = [each for each in measured(result) if each["name"] == f"cronoq-{store}"]
    if not ours or peer["broker"].startswith("ours:"):
        return "–"
    return f"{ours[0]['through_bulk_per_s'] / peer['through_bulk_per_s']:.1f}"


def _latency(peer: Result, name: str) -> str:
    return f"{peer[f'{name}_p50_ms']:.1f} / {peer[f'{name}_p99_ms']:.1f}"


def how(result: Result) -> list[tuple[str, ...]]:
    """Each peer's configuration, with a header row."""
    return [
        ("system", "version", "workers", "bulk call", "options", "result stored"),
        *(
            (
                peer["title"],
                _version(peer),
                *(peer[name] for name in ("workers", "bulk", "options", "keeps")),
            )
            for peer in measured(result)
        ),
    ]


def _version(peer: Result) -> str:
    """The version of the peer's own package."""
    own = (number for name, number in peer["versions"].items() if name.endswith(peer["name"]))
    return next(own, "–")


def failed(result: Result) -> list[tuple[str, str]]:
    """Titles and errors of peers without figures."""
    there = (peer for peer in result["peers"] if "error" in peer)
    return [(peer["title"], " ".join(peer["error"].split())) for peer in there]


def draw(result: Result) -> None:
    """Draws end-to-end rates."""
    peers = measured(result)
    bars = {title: [float(peer[name]) for peer in peers] for title, name in COLUMNS[:2]}
    names = [peer["title"] for peer in peers]
    path = RESULTS / "peers.png"
    picture.draw_bars("From submit to result, every commit synced", "tasks/s", names, bars, path)

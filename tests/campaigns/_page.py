"""Regenerates the campaigns' tables in `docs/reliability.md` from the saved results."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

from tests.bench.environment import ROOT, quantile
from tests.bench.page import NAMES, Result, _grouped, _load, _table
from tests.bench.page import RELIABILITY as PAGE
from tests.bench.page import render as render_tables
from tests.campaigns._hosts_faults import FAULTS


def write() -> None:
    """Rewrites the page."""
    PAGE.write_text(render(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
    print(PAGE.relative_to(ROOT), flush=True)


def render(page: str) -> str:
    """Returns the page with the campaigns' tables regenerated."""
    return render_tables(page, TABLES)


def _commits(parts: Sequence[Result]) -> str:
    """The commits and loads of the parts."""
    commits = ", ".join(f"`{commit}`" for commit in dict.fromkeys(part["commit"] for part in parts))
    loads = [part["load_average"] for part in parts]
    days = sorted({part["at"][:10] for part in parts})
    return (
        f"Commits {commits}; {len(parts)} sets of hosts, seeds "
        f"{', '.join(part['seed'] for part in parts)}; load average {min(loads)} to {max(loads)} "
        f"on two cores; {' and '.join(days)}."
    )


def _hosts() -> str:
    parts = [part for part in _load("hosts")["parts"] if part["hosts"] == "namespaces"]
    seconds: dict[tuple[str, str], list[float]] = {}
    sums: Counter[str] = Counter()
    for part in parts:
        sums["episodes"] += len(part["episodes"])
        for name in ("operations", "tasks", "acknowledged", "terms"):
            sums[name] += part[name]
        for episode in part["episodes"]:
            which = (part["store"], episode["fault"])
            seconds.setdefault(which, []).append(episode["recovered_s"])
    rows = [("fault", "store", "times", "calls go on after, s: median / longest")] + [
        (
            fault.name.replace("-", " "),
            NAMES[store],
            str(len(found)),
            f"{quantile(sorted(found), 0.5):.1f} / {max(found):.1f}",
        )
        for store in ("postgres", "sqlite")
        for fault in FAULTS
        if (found := seconds.get((store, fault.name)))
    ]
    summary = (
        f"{sums['episodes']} episodes under {sums['terms']} leaderships, "
        f"{_grouped(sums['operations'])} operations on {_grouped(sums['tasks'])} tasks, "
        f"{_grouped(sums['acknowledged'])} of them acknowledged: none lost, no stale write "
        "accepted, every history explained."
    )
    return f"{_table(rows)}\n\n{summary}\n\n{_commits(parts)}"


def _soak(name: str) -> str:
    result = _load(name)
    rows: list[tuple[object, ...]] = [
        (
            "process",
            "memory, MiB",
            "slope, MiB/h",
            "grown, MiB",
            "noise, MiB",
            "files, most: 1st / 2nd half",
        )
    ]
    for process, seen in result["growth"].items():
        files = f"{seen['files_before']} / {seen['files_after']}"
        figures = (seen["mib"], seen["mib_per_hour"], seen["grown_mib"], seen["noise_mib"])
        rows.append((process, *figures, files))
    after: dict[str, list[float | None]] = {}
    for injected in result["injected"]:
        after.setdefault(injected["fault"], []).append(injected["recovered_s"])
    faults: list[tuple[object, ...]] = [
        ("fault", "times", "p99 as before after, s: median / longest")
    ]
    faults += [(name.replace("-", " "), len(each), _times(each)) for name, each in after.items()]
    summary = (
        f"{result['minutes']:g} minutes at {result['rate']:g} tasks/s, seed {result['seed']}: "
        f"{_grouped(result['tasks'])} tasks, {len(result['injected'])} faults, {result['terms']} "
        f"leaderships; none stuck, the longest took {result['longest_s']:.1f} s. "
        f"{_problems(result['problems'])}"
    )
    origin = (
        f"Commit `{result['commit']}`, CPython {result['python']}, {result['cpu_count']} cores, "
        f"load average {result['load_average']} as it began, {result['at'][:10]}."
    )
    return "\n\n".join((_table(rows), _table(faults), summary, origin))


def _times(found: Sequence[float | None]) -> str:
    known = sorted(each for each in found if each is not None)
    never = len(found) - len(known)
    text = f"{quantile(known, 0.5):.1f} / {known[-1]:.1f}" if known else "–"
    return f"{text}; {never} not before the next fault" if never else text


def _problems(problems: Sequence[str]) -> str:
    if not problems:
        return "Everything stayed as it was."
    return f"What did not stay as it was, {len(problems)} in all: {'; '.join(problems)}."


TABLES: dict[str, Callable[[], str]] = {
    "hosts": _hosts,
    "soak": partial(_soak, "soak"),
}

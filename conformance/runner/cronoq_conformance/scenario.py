"""Loads and validates scenarios from YAML files.

A file holds a list. Each entry has a `name`, a `title` (the expectation), the `levels` that
it needs, the `rules` that it proves and its `steps`. It may have `variants` (plain, tls, mtls),
`cases` (variables, with a name in `case`: the scenario runs once for each), a topology
(`peers`, `proxies`, `cluster`), `languages` (all when absent) with the reason in `because`,
`seconds`, its timeout per step, and `timed`, if something must happen within a short lease.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

TOPOLOGY = frozenset({"peers", "proxies", "cluster"})
KEYS = TOPOLOGY | {"name", "title", "rules", "regressions", "steps", "variants", "cases", "seconds"}
KEYS |= {"languages", "because", "timed", "levels"}
LEVELS = ("core", "resume", "client", "steps", "feeds", "kinds", "prefetch", "performance")
VARIANTS = ("plain", "tls", "mtls")
# Steps that check timing, so that a busy machine can make them fail.
TIMED = frozenset({"beat", "delays", "elapsed", "no_fact", "pause", "received", "still_open"})
# Time limits of an SDK, which a busy machine can exceed if they are this short.
TIME_LIMITS = frozenset({"call_deadline", "deadline", "drain_timeout"})
SHORT_LIMIT_S = 10.0
STEP_TIMEOUT_S = 30.0
SAFE_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


class ScenarioError(Exception):
    """A scenario file is invalid."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """One scenario, in one variant and one case.

    Attributes:
        group: The file that it stands in.
        name: Its name, with case and variant.
        title: The expected behaviour.
        levels: The conformance levels that a participant needs for it.
        rules: Ids of the rules that it proves.
        steps: The steps to run.
        variables: Those of its case.
        languages: The languages that it applies to; empty for all.
        is_timed: Whether it depends on timing, so that a busy machine can fail it.
    """

    group: str
    name: str
    title: str
    levels: frozenset[str]
    rules: tuple[str, ...]
    steps: tuple[Mapping[str, Any], ...]
    variant: str = "plain"
    variables: Mapping[str, Any] = field(default_factory=dict)
    peers: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    proxies: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    cluster: Mapping[str, Any] | None = None
    languages: tuple[str, ...] = ()
    timeout_s: float = STEP_TIMEOUT_S
    is_timed: bool = False

    @property
    def full_name(self) -> str:
        """Group and name."""
        return f"{self.group}/{self.name}"

    def is_for(self, language: str) -> bool:
        """Returns whether a language has to pass it."""
        return not self.languages or language in self.languages


def read_scenarios(directory: Path, verbs: frozenset[str]) -> list[Scenario]:
    """Reads all scenario files of a directory.

    Args:
        directory: Where they are.
        verbs: The names of the known steps.

    Raises:
        ScenarioError: Something in them cannot be run.
    """
    found: list[Scenario] = []
    for path in sorted(directory.glob("*.yaml")):
        entries = yaml.load(path.read_text(encoding="utf-8"), SAFE_LOADER)
        for entry in entries:
            _check(path.name, entry, verbs)
            found.extend(_expand(path.stem, entry))
    names = [scenario.full_name for scenario in found]
    twice = sorted({name for name in names if names.count(name) > 1})
    if twice:
        raise ScenarioError(f"scenarios with the same name: {', '.join(twice)}")
    return found


def _check(file: str, entry: Mapping[str, Any], verbs: frozenset[str]) -> None:
    name = entry.get("name", "(no name)")
    unknown = set(entry) - KEYS
    if unknown or not {"name", "title", "steps"} <= set(entry):
        raise ScenarioError(f"{file}: {name}: unknown or missing keys: {sorted(unknown)}")
    if bool(entry.get("languages")) != bool(entry.get("because")):
        raise ScenarioError(f"{file}: {name}: languages and because go together")
    if not entry.get("levels") or not set(entry["levels"]) <= set(LEVELS):
        raise ScenarioError(f"{file}: {name}: levels must list some of {', '.join(LEVELS)}")
    _check_steps(f"{file}: {name}", entry["steps"], verbs)


def _check_steps(place: str, steps: Sequence[Mapping[str, Any]], verbs: frozenset[str]) -> None:
    for step in steps:
        verb = next(iter(step))
        if verb == "for_each":
            _check_steps(place, step["steps"], verbs)
        elif verb not in verbs:
            raise ScenarioError(f"{place}: no such step: {verb}")


def _has_timed_step(steps: Sequence[Mapping[str, Any]]) -> bool:
    return any(
        _has_timed_step(step["steps"]) if "for_each" in step else next(iter(step)) in TIMED
        for step in steps
    )


def _has_short_limit(value: object) -> bool:
    """Whether a part of a scenario sets a short time limit, or meets that of a lookup (SR-08)."""
    if isinstance(value, list):
        return any(map(_has_short_limit, value))
    if not isinstance(value, dict):
        return value in ("GetSequenceDefaults", "queue_full")
    limits = (value[name] for name in value.keys() & TIME_LIMITS)
    return (
        "max_tasks_per_batch" in value  # A list that is split begins with a lookup.
        or any(isinstance(limit, int | float) and limit <= SHORT_LIMIT_S for limit in limits)
        or any(map(_has_short_limit, value.values()))
    )


def _expand(group: str, entry: Mapping[str, Any]) -> Iterator[Scenario]:
    variants: Sequence[str] = entry.get("variants", ["plain"])
    cases: Sequence[Mapping[str, Any]] = entry.get("cases", [{}])
    peers = entry.get("peers", ["a"] if "cluster" not in entry else [])
    if isinstance(peers, list):
        peers = {name: {} for name in peers}
    is_timed = (
        entry.get("timed", False) or _has_timed_step(entry["steps"]) or _has_short_limit(entry)
    )
    for case in cases:
        for variant in variants:
            labels = [case["case"]] if case else []
            if variant != "plain" or len(variants) > 1:
                labels.append(variant)
            suffix = f"[{','.join(labels)}]" if labels else ""
            yield Scenario(
                group=group,
                name=entry["name"] + suffix,
                title=entry["title"],
                levels=frozenset(entry["levels"]),
                rules=tuple(entry.get("rules", ())),
                steps=tuple(entry["steps"]),
                variant=variant,
                variables=dict(case),
                peers={name: dict(each or {}) for name, each in peers.items()},
                proxies=entry.get("proxies", {}),
                cluster=entry.get("cluster"),
                languages=tuple(entry.get("languages", ())),
                timeout_s=float(entry.get("seconds", STEP_TIMEOUT_S)),
                is_timed=is_timed,
            )

"""Decides when alerts fire and clear, and writes their payloads. It has no clock and does no IO.

Many items may share one alert: all held sequences of a pool, say. That bounds the number of alerts,
and keeps the names of customers out of the store's rows, which erasure does not reach.

With `after_s = 300` and `clear_after_s = 60`, and a pool that has no workers from 03:00 to 03:20
except for half a minute at 03:10: the alert fires at 03:05, outlasts the gap, and clears at 03:21.
If the leader changes at 03:15, the new one finds the alert open, and only clears it.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from cronoq_server.api.attention.conditions import LONG_WAIT_S, Condition, Item, counted, rounded
from cronoq_server.config import AlertsConfig
from cronoq_server.engine import SECOND, Instant, Now, OpenAlert, TaskSpec

OPEN_MAX: Final = 100
"""With this many alerts open, further conditions share one more alert."""
TOO_MANY: Final = "too_many_alerts"
DETAIL_MAX: Final = 1000
QUOTES_TAG: Final = ("cronoq.alert", "quotes")
"""Marks the tasks that may name a customer: in a detail, or in the name of a schedule."""

TAKEOVER_GRACE: Final = LONG_WAIT_S * SECOND
"""A new leader measures waits anew, so it takes this long to see again that a pool is behind."""

OF_SCHEDULES: Final = frozenset(
    {
        Condition.SCHEDULE_QUARANTINED,
        Condition.SCHEDULE_PAUSED,
        Condition.SCHEDULE_SKIPPED,
        Condition.SCHEDULE_UNDECLARED,
    }
)
_DIRECTIONS: Final = re.compile(r"[\u202a-\u202e\u2066-\u2069]")
_MARKUP: Final = re.compile(r"[<>\r]|@(?=[\w*])|\](?=\()|&(?=#?\w+;)")
_HARMLESS: Final = {
    "<": "\u2039",
    ">": "\u203a",
    "@": "@\u200b",
    "]": "] ",
    "&": "&\u200b",
    "\r": " ",
}


class Change(NamedTuple):
    """An alert to fire or to clear."""

    alert: OpenAlert
    is_open: bool
    detail: str = ""
    tasks: int = 0


class Tracker:
    """What one leadership has seen of conditions. Which alerts are open is the engine's to know."""

    def __init__(self, began: Now) -> None:
        self._began = began
        self._inherited: set[str] | None = None
        self._present_since: dict[str, Now] = {}
        self._dormant_since: dict[str, Now] = {}
        self._critical_since: dict[str, Instant] = {}
        self._absent_since: dict[str, Instant] = {}
        self._last_failure: dict[str, Instant] = {}

    def changes(
        self,
        config: AlertsConfig,
        items: Iterable[Item],
        opened: Sequence[OpenAlert],
        now: Now,
        *,
        more_failures: bool = False,
        outranked: Container[tuple[str, str]] = (),
        resources: Mapping[str, str] | None = None,
        lost_until: Instant | None = None,
        dormant: Iterable[str] = (),
    ) -> list[Change]:
        """What is due after one survey. A change that is not made is due again after the next.

        Args:
            config: The settings.
            items: What the survey found.
            opened: The open alerts.
            now: When it ended.
            more_failures: Whether it stopped before it had seen all failures.
            outranked: Conditions, each with its pool, that fire no alert but keep one open.
            resources: For each value of a resource that an item names, that resource.
            lost_until: Also covers a loss without a notice: after `raise-epoch`, or dismissed.
            dormant: Pools without workers that have tasks, but no ready one.
        """
        present: dict[str, tuple[OpenAlert, list[Item]]] = {}
        lost_at = lost_until or 0
        for item in items:
            if item.condition == Condition.STORE_LOSS:
                lost_at = max(lost_at, item.since_unix_ns)
            if item.condition not in config.ignore:
                alert = _alert_of(item, resources or {})
                present.setdefault(alert.id, (alert, []))[1].append(item)
        self._note_present(present, dormant, now)
        open_ids = {alert.id for alert in opened}
        self._inherited = open_ids & (open_ids if self._inherited is None else self._inherited)
        # An alert from before a loss may have cleared in the lost commits, so it fires again.
        told = {
            alert.id
            for alert in opened
            if alert.since >= lost_at or alert.condition == Condition.STORE_LOSS
        }
        critical = {alert.id for alert in opened if alert.severity == "critical"}
        due = [
            _firing(
                *found, max(self._present_since[key].wall, lost_at), was_critical=key in critical
            )
            for key, found in present.items()
            if key not in told
            and now.mono - self._present_since[key].mono >= config.after_s * SECOND
        ]
        warnings = [alert for alert in opened if alert.id in told and alert.id not in critical]
        due += self._escalations(config, present, warnings, now)
        overflow = _with_id(TOO_MANY, "critical", "Too many conditions for an alert each")
        room = max(0, OPEN_MAX - len(open_ids - {overflow.id}))
        due.sort(key=lambda change: change.alert.severity != "critical")
        repeated = [change for change in due if change.alert.id in open_ids]
        new = [change for change in due if change.alert.id not in open_ids]
        due, unsent = new[:room] + repeated, new[room:]
        if unsent:
            present[overflow.id] = (overflow, [])
            if overflow.id not in told:
                detail = f"`cronoq attention` lists {counted(len(unsent), 'more condition')}."
                overflow = msgspec.structs.replace(overflow, since=max(now.wall, lost_at))
                due.append(Change(overflow, True, detail))
        self._last_failure = {key: at for key, at in self._last_failure.items() if key in open_ids}
        for key, (alert, found) in present.items():
            if alert.condition == Condition.TASKS_FAILED:
                self._last_failure[key] = max(item.last_unix_ns for item in found)
        absent = [
            alert
            for alert in opened
            if alert.id not in present
            and ((alert.condition, alert.pool) not in outranked or alert.condition in config.ignore)
            and not (more_failures and self._may_be_hidden(alert, config, now))
        ]
        self._absent_since = {one.id: self._absent_since.get(one.id, now.mono) for one in absent}
        earliest = self._began.mono + TAKEOVER_GRACE
        for alert in absent:
            since = self._absent_since[alert.id]
            if alert.id in self._inherited:
                since = max(since, earliest)
            if now.mono - since >= config.clear_after_s * SECOND:
                due.append(Change(alert, False))
        return due

    def _note_present(
        self, present: Mapping[str, tuple[OpenAlert, list[Item]]], dormant: Iterable[str], now: Now
    ) -> None:
        """A debounce delays a ready task again, which must not restart its pool's `after_s`."""
        earlier = self._dormant_since | self._present_since
        resumed = {
            key: since
            for key, since in self._dormant_since.items()
            if key in present and present[key][1][0].since_unix_ns <= since.wall
        }
        known = resumed | self._present_since
        self._present_since = {key: known.get(key, now) for key in present}
        keys = {_id_of(Condition.POOL_WITHOUT_WORKERS, pool, "", "") for pool in dormant}
        self._dormant_since = {key: earlier[key] for key in keys & earlier.keys()}

    def _escalations(
        self,
        config: AlertsConfig,
        present: Mapping[str, tuple[OpenAlert, list[Item]]],
        warnings: Iterable[OpenAlert],
        now: Now,
    ) -> list[Change]:
        """Fires the open warnings again that have been critical for `after_s`.

        Without that delay, a busy worker that reconnects after a failover could page someone.
        """
        self._critical_since = {
            key: self._critical_since.get(key, now.mono)
            for key, (_, items) in present.items()
            if any(item.severity == "critical" for item in items)
        }
        return [
            _firing(*present[alert.id], alert.since)
            for alert in warnings
            if alert.id in self._critical_since
            and now.mono - self._critical_since[alert.id] >= config.after_s * SECOND
        ]

    def _may_be_hidden(self, alert: OpenAlert, config: AlertsConfig, now: Now) -> bool:
        """Whether an alert's failures may only be behind newer ones."""
        last = self._last_failure.get(alert.id, self._began.wall)
        is_recent = now.wall - last < config.window_s * SECOND
        return alert.condition == Condition.TASKS_FAILED and is_recent


def _firing(
    alert: OpenAlert, items: list[Item], since: Instant, *, was_critical: bool = False
) -> Change:
    """The severity never falls, so that whoever was paged also gets the `cleared`."""
    largest = max(items, key=lambda item: (item.severity == "critical", item.count))
    severity = "critical" if was_critical else largest.severity
    alert = msgspec.structs.replace(alert, severity=severity, since=since)
    return Change(alert, True, _detail(largest, items), sum(item.count for item in items))


def _id_of(*subject: str | int) -> str:
    return blake2b(msgspec.json.encode(subject), digest_size=8).hexdigest()


def _with_id(
    condition: str, severity: str, title: str, pool: str = "", kind: str = "", name: str = ""
) -> OpenAlert:
    alert_id = _id_of(condition, pool, kind, name)
    return OpenAlert(alert_id, condition, severity, title, pool, kind, name)


def _alert_of(item: Item, resources: Mapping[str, str]) -> OpenAlert:
    """The alert that an item belongs to."""
    condition, severity, pool = item.condition, item.severity, item.pool
    match condition:
        case Condition.TASKS_FAILED:
            title = f"Tasks of kind {item.kind} have failed"
            return _with_id(condition, severity, title, kind=item.kind)
        case Condition.SEQUENCE_HELD:
            return _with_id(condition, severity, f"Sequences are held in pool {pool}", pool)
        case Condition.NO_SUITABLE_WORKER:
            return _with_id(condition, severity, f"Pool {pool} has no suitable worker", pool)
        case Condition.WORKER_LOST:
            return _with_id(condition, severity, f"Pool {pool} has lost busy workers", pool)
        case Condition.WORKER_UNRESPONSIVE:
            return _with_id(condition, severity, f"Workers of pool {pool} do not respond", pool)
        case Condition.HANDLERS_HUNG:
            return _with_id(condition, severity, f"Pool {pool} has hung handlers", pool)
        case Condition.RESOURCE_MISSING:
            # Without its settings, any colon may start a value, which may name a customer.
            name, colon, _ = item.name.partition(":")
            title = f"Resource {name}{':*' if colon else ''} is not in the configuration"
            return _with_id(condition, severity, title, name=name)
        case Condition.RESOURCE_USED_UP:
            name = resources.get(item.name, item.name)
            return _with_id(condition, severity, f"Tasks wait for resource {name}", name=name)
        case Condition.STORE_LOSS:
            # A loss is listed for a day, and its alert must not hide the next one.
            alert = _with_id(condition, severity, item.title, name=item.name)
            return msgspec.structs.replace(alert, id=_id_of(alert.id, item.since_unix_ns))
        case _:
            return _with_id(condition, severity, item.title, pool, item.kind, item.name)


def names_schedule(alert: OpenAlert) -> bool:
    """Whether an alert has the name of a schedule, which may be a customer's."""
    return alert.condition in OF_SCHEDULES and bool(alert.name)


def unnamed(alert: OpenAlert) -> OpenAlert:
    """The alert of a schedule, without its name."""
    problems: dict[str, str] = {
        Condition.SCHEDULE_PAUSED: "is paused",
        Condition.SCHEDULE_QUARANTINED: "is quarantined",
        Condition.SCHEDULE_UNDECLARED: "is no longer declared",
    }
    problem = problems.get(alert.condition, "did not run")
    title = f"A schedule of pool {alert.pool} {problem}"
    return msgspec.structs.replace(alert, title=title, name="")


def _detail(largest: Item, items: Sequence[Item]) -> str:
    tasks = counted(sum(item.count for item in items), "task")
    others = f" (and {len(items) - 1:,} more)" if len(items) > 1 else ""
    match largest.condition:
        case Condition.TASKS_FAILED:
            least = "At least " if largest.partial else ""
            return f"{least}{tasks}: {largest.signature}{others}"
        case Condition.SEQUENCE_HELD:
            held = counted(len(items), "sequence")
            return f"{held}, with {tasks} waiting. Task {largest.task_id} holds the longest."
        case Condition.RESOURCE_MISSING | Condition.RESOURCE_USED_UP:
            return f"{tasks} waiting. {largest.detail}"
        case Condition.WORKER_LOST | Condition.WORKER_UNRESPONSIVE | Condition.HANDLERS_HUNG if (
            largest.name
        ):
            return f"{largest.name}{others}: {largest.detail}"
        case Condition.NO_SUITABLE_WORKER | Condition.POOL_WITHOUT_WORKERS | Condition.POOL_BEHIND:
            return f"{tasks} waiting. {largest.detail}"
        case _:
            return largest.detail


def task_of(change: Change, config: AlertsConfig, pool: str, shard: str, now: Instant) -> TaskSpec:
    """The task that reports a change. Those of one alert form a sequence, so they keep order."""
    alert, detail = change.alert, change.detail[:DETAIL_MAX] if config.details else ""
    state = "firing" if change.is_open else "cleared"
    if change.is_open:
        text = f"{alert.severity.capitalize()}: {alert.title}. {detail}".rstrip()
    else:
        text = f"Cleared after {rounded((now - alert.since) / SECOND)}: {alert.title}."
    if shard:
        text = f"[shard {shard}] {text}"
    facts = {
        "id": f"{shard}-{alert.id}" if shard else alert.id,
        "state": state,
        "condition": alert.condition,
        "severity": alert.severity,
        "title": alert.title,
        "detail": detail,
        "count": change.tasks,
        "pool": alert.pool,
        "kind": alert.kind,
        "name": alert.name,
        "shard": shard,
        "since": _iso(alert.since),
        "at": _iso(now),
    }
    # Error messages are users' text: they must not mention people, become links or reverse a line.
    text = _MARKUP.sub(lambda found: _HARMLESS[found[0]], _DIRECTIONS.sub("", text))
    body: dict[str, object] = {"text": f"{config.prefix} {text}".lstrip()}
    if not config.text_only:
        body["alert"] = facts
    quotes = bool(detail) or names_schedule(alert)
    return TaskSpec(
        kind=config.kind,
        pool=pool,
        payload=msgspec.json.encode(body),
        content_type="application/json",
        tags=(("condition", alert.condition), *[QUOTES_TAG] * quotes, ("state", state)),
        sequence=f"alert-{alert.id}",
    )


def _iso(at: Instant) -> str:
    return f"{datetime.fromtimestamp(at // SECOND, UTC):%Y-%m-%dT%H:%M:%SZ}"

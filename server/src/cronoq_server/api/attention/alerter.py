"""Surveys a leader's own shard at intervals, and submits the alerts that are due."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NoReturn

from msgspec.structs import replace

from cronoq_server._proto import task_pb2
from cronoq_server.api.access.auth import Principal
from cronoq_server.api.attention import conditions
from cronoq_server.api.attention.alerts import (
    OF_SCHEDULES,
    OPEN_MAX,
    QUOTES_TAG,
    Change,
    Tracker,
    names_schedule,
    task_of,
    unnamed,
)
from cronoq_server.api.attention.conditions import Condition, Item
from cronoq_server.api.attention.survey import KIND_FAILURES_MAX, PAGES_MAX, Findings, Survey
from cronoq_server.api.call_context import CallContext, current
from cronoq_server.api.services.insight import FAILURES
from cronoq_server.config import Config, alert_pool
from cronoq_server.engine import (
    SECOND,
    Delete,
    Done,
    ErrorReason,
    Instant,
    ListAlerts,
    ListWorkers,
    Now,
    SetAlert,
    Status,
    TaskFilter,
)
from cronoq_server.figures.intervals import OTHER
from cronoq_server.figures.recorder import Recorder
from cronoq_server.runtime.refusals import Refused
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import StoreError

EVERY_S: Final = 10.0
FAILURES_MAX: Final = 1000

log = SafeLogger(__name__)


class Alerter:
    """The alerts of one leadership."""

    def __init__(
        self,
        survey: Survey,
        config: Callable[[], Config],
        shards_answering: Callable[[], Mapping[str, bool]],
        began: Now,
        figures: Recorder,
        lost_until: Callable[[], Instant | None] = lambda: None,
    ) -> None:
        """`config` returns the settings as last reloaded."""
        self._survey = survey
        self._engine = survey.engine
        self._config = config
        self._figures = figures
        self._shards_answering = shards_answering
        self._tracker = Tracker(began)
        self._lost_until = lost_until
        self._checking = asyncio.Lock()
        self._succeeded_when_down: dict[str, int] = {}

    async def run(self) -> NoReturn:
        """Checks until it is cancelled, and logs the first of several failures in a row."""
        has_failed = False
        while True:
            try:
                await self.check()
            except Refused as refused:
                if not has_failed:
                    text, extra = "alerts are delayed: %s", {"action": "alerts_delayed"}
                    log.warning(text, refused.refusal.message, extra=extra)
                has_failed = True
            else:
                has_failed = False
            await asyncio.sleep(EVERY_S)

    async def check(self) -> None:
        """Takes one survey, and fires and clears what is due.

        Raises:
            Refused: The store or the alert pool cannot take it now; the next check catches up.
        """
        config = self._config()
        if (pool := alert_pool(config)) is not None:
            async with self._checking:
                await self._check(config, pool)

    async def delete_quoting(self) -> tuple[int, list[str]]:
        """Deletes the ended alerts that quote anything; returns how many, and a line per live one.

        An alert sums up many customers' tasks, so nothing tells whose text it has.
        """
        async with self._checking:  # a check that is under way may have seen erased tasks
            left = await self._clear_schedules()
        after = deleted = 0
        while True:
            page = await self._engine.list_tasks(TaskFilter(tags=(QUOTES_TAG,)), after)
            for task in page.tasks:
                try:
                    await self._engine.ask(Done, partial(Delete, target=task.task_id))
                    deleted += 1
                except Refused as refused:
                    if refused.refusal.reason is ErrorReason.NOT_TERMINAL:
                        why = "it may quote erased tasks, and has not been delivered"
                        left.append(f"alert {task.task_id}: {why}")
                    elif refused.refusal.reason is not ErrorReason.TASK_UNKNOWN:
                        raise
            if not (after := page.next_after):
                return deleted, left

    async def _clear_schedules(self) -> list[str]:
        """Clears the alerts of schedules that are gone or well again, without their names.

        Otherwise the stored alert would keep an erased name, and repeat it when it clears.
        """
        opened = list(filter(names_schedule, await self._engine.ask(tuple, ListAlerts)))
        config = self._config()
        if not opened:
            return []
        if (pool := alert_pool(config)) is None:
            return ["open alerts: they name schedules, and can only clear while alerts are on"]
        found = await self._findings(config, pool)
        present = {(item.condition, item.pool, item.name) for item in found.items}
        for alert in opened:
            if (alert.condition, alert.pool, alert.name) not in present:
                try:
                    await self._apply(Change(unnamed(alert), False), config, pool)
                except Refused as refused:
                    if refused.refusal.reason is ErrorReason.NOT_LEADER:
                        raise
                    return [f"open alerts: they name schedules, and cannot clear: {refused}"]
        return []

    async def _apply(self, change: Change, config: Config, pool: str) -> None:
        spec = task_of(change, config.alerts, pool, config.server.shard or "", self._engine.wall())
        event = partial(SetAlert, alert=change.alert, is_open=change.is_open, spec=spec)
        if (await self._engine.ask(Done, event)).changed:
            _log(change)

    async def _check(self, config: Config, pool: str) -> None:
        found = await self._findings(config, pool)
        found.outranked -= self._recovered_webhooks(found)
        opened = await self._engine.ask(tuple, ListAlerts)
        if any(alert.condition == Condition.HANDLERS_HUNG for alert in opened):
            found.outranked.update(
                (Condition.HANDLERS_HUNG, worker.pool)
                for worker in await self._engine.ask(tuple, ListWorkers)
                if worker.may_hide_hung
            )
        now = self._engine.leader().clock.now()
        for change in self._tracker.changes(
            config.alerts,
            found.items,
            opened,
            now,
            more_failures=found.more_failures,
            outranked=found.outranked,
            resources=found.resources,
            lost_until=self._lost_until(),
            dormant=found.dormant,
        ):
            await self._apply(change, config, pool)

    def _recovered_webhooks(self, found: Findings) -> set[tuple[str, str]]:
        """A success since the outage, or under a new leader, shows a recovery despite pauses."""
        for item in found.items:
            if item.condition == Condition.WEBHOOK_DOWN:
                self._succeeded_when_down[item.pool] = found.succeeded[item.pool]
        return {
            (Condition.WEBHOOK_DOWN, pool)
            for pool, count in found.succeeded.items()
            if count > self._succeeded_when_down.get(pool, 0)
        }

    async def _findings(self, config: Config, excluded: str) -> Findings:
        """Surveys the alert pool apart from the others, so that alerts cause no alerts."""
        context = CallContext(forwarded=True)  # such a call is answered by this shard alone
        token = current.set(context)
        try:
            pools = (await self._survey.list_pools(task_pb2.Empty())).pools
            context.who = Principal("alerts", pools=frozenset(p.name for p in pools) - {excluded})
            # All shards see the same outboxes, and one of them reports.
            first = min(config.shards, key=lambda shard: shard.number, default=None)
            since = self._engine.wall() - round(config.alerts.window_s * SECOND)
            found = await self._survey.take(
                "",
                since,
                FAILURES_MAX,
                with_outboxes=first is None or first.name == config.server.shard,
                groups_retries=False,
                is_own_shard=True,
            )
            if found.more_failures:
                await self._add_hidden_kinds(found, since, excluded)
            if any(pool.name == excluded for pool in pools):
                context.who = Principal("alerts", pools=frozenset({excluded}))
                own = await self._survey.take(
                    excluded,
                    since,
                    FAILURES_MAX,
                    with_outboxes=False,
                    groups_retries=False,
                    is_own_shard=True,
                )
                found.items += [
                    one for one in own.items if await self._is_other(one, config, excluded)
                ]
        finally:
            current.reset(token)
        silent = (name for name, answers in self._shards_answering().items() if not answers)
        found.items += map(conditions.of_missing_shard, silent)
        return found

    async def _is_other(self, item: Item, config: Config, pool: str) -> bool:
        """Whether an item of the alert pool is of other work than alerts and their subtasks."""
        if item.condition not in (Condition.TASKS_FAILED, Condition.NO_SUITABLE_WORKER):
            return item.condition in OF_SCHEDULES or item.condition == Condition.SEQUENCE_HELD
        kinds = (item.kind,) if item.kind else ()
        wanted = TaskFilter(pools=(pool,), kinds=kinds, statuses=(Status.READY,))
        if item.condition == Condition.TASKS_FAILED:
            wanted = replace(wanted, statuses=FAILURES, ended_since=item.since_unix_ns)
        after, left = 0, KIND_FAILURES_MAX
        for _ in range(0 if item.kind == config.alerts.kind else PAGES_MAX):
            page = await self._engine.list_tasks(wanted, after, left, newest_first=True)
            others = (task for task in page.tasks if task.spec.kind != config.alerts.kind)
            for starter in {task.spec.starter for task in others}:
                if not await self._may_be_of_alert(starter, config.alerts.kind):
                    return True
            after, left = page.next_after, left - len(page.tasks)
            if not after or left <= 0:
                break
        return False

    async def _may_be_of_alert(self, starter: int, alert_kind: str) -> bool:
        """Whether this starter, or one above it, is an alert or is gone."""
        while starter:
            try:
                spec = (await self._engine.look_up(starter, None)).spec
            except Refused as refused:
                if refused.refusal.reason is not ErrorReason.TASK_UNKNOWN:
                    raise
                return True
            if spec.kind == alert_kind:
                return True
            starter = spec.starter
        return False

    async def _add_hidden_kinds(self, found: Findings, since: Instant, excluded: str) -> None:
        """Looks up the kinds whose failures are all behind the newest, which the figures name."""
        try:
            failed = await self._figures.failed_series(since)
        except StoreError:
            return  # the recorder logs this, and the other alerts must go on
        seen = {item.kind for item in found.items if item.condition == Condition.TASKS_FAILED}
        hidden = {kind for pool, kind in failed if pool != excluded} - seen - {OTHER}
        for kind in sorted(hidden)[:OPEN_MAX]:
            found.items += await self._survey.failures_of(kind, since)


def _log(change: Change) -> None:
    verb = "fired" if change.is_open else "cleared"
    action = {"action": "alert_fired"} if change.is_open else {"action": "alert_cleared"}
    extra = {**action, "condition": change.alert.condition}
    log.info("an alert has %s: %s", verb, change.alert.title, extra=extra)

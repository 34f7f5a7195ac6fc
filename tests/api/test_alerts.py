"""Alerts of a whole server, on a clock that the tests move."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cronoq import Attempt, Client, Permanent, ScheduleSpec, TaskSpec, Worker
from cronoq_server import config as configuration
from cronoq_server._proto import admin_pb2, attention_pb2, task_pb2, tasks_pb2
from cronoq_server._proto.attention_pb2 import GetAttentionRequest
from cronoq_server.api import calls
from cronoq_server.api.attention import alerter, alerts, conditions, survey
from cronoq_server.api.attention.alerter import Alerter
from cronoq_server.api.attention.conditions import Condition, Item
from cronoq_server.config import AlertsConfig, ConfigError
from cronoq_server.config.sections import CONDITIONS
from cronoq_server.engine import SECOND, Now, OpenAlert
from cronoq_server.reloading import plan
from cronoq_server.runtime.manual_clock import ManualClock
from cronoq_server.store_commands import raise_epoch
from cronoq_server.stores import pages
from cronoq_server.stores.forks import Fork, Lineage
from cronoq_server.stores.memory import MemoryDisk, MemoryStore
from tests.api.conftest import Edge, serving
from tests.api.webhooks import servers
from tests.api.webhooks.receiver import receiving, reserved_port
from tests.cli.test_cli import Terminal

POOLS = "[[pools]]\nname = 'default'\n[[pools]]\nname = 'alerts'\n"
PATIENT = "[store]\ncommit_timeout_s = 86_400\n[limits]\nrequest_timeout_s = 86_401\n"
"""Settings under which no leap of the clock times out a commit that happens to be under way."""
ALERTS = "[alerts]\npool = 'alerts'\n"


class Watch:
    """Checks a server when the test says so; the server's own configuration has no alerts."""

    def __init__(self, edge: Edge, clock: ManualClock, settings: str = "") -> None:
        self.edge, self.clock = edge, clock
        config = configuration.parse(POOLS + ALERTS + settings)
        backend = edge.server.api.backend
        figures = backend.figures.recorder
        assert figures is not None
        self.alerter = Alerter(calls.survey(backend), lambda: config, dict, clock.now(), figures)

    async def after(self, seconds: float) -> list[dict[str, Any]]:
        """Lets time pass, checks, and returns the payloads of all tasks in the alert pool."""
        self.clock.stand_still(round(seconds * SECOND))
        await self.alerter.check()
        return await payloads(self.edge)

    async def states(self, seconds: float) -> list[str]:
        """Like `after`, with the states alone."""
        return [one["alert"]["state"] for one in await self.after(seconds)]


async def payloads(edge: Edge, pool: str = "alerts") -> list[dict[str, Any]]:
    """The payloads of a pool's tasks, oldest first."""
    found = []
    for task in (await edge.tasks.ListTasks(tasks_pb2.ListTasksRequest(pools=[pool]))).tasks:
        detail = await edge.tasks.Describe(tasks_pb2.GetRequest(task=task_pb2.TaskRef(id=task.id)))
        found.append(json.loads(detail.spec.payload))
    return found


async def cancel(edge: Edge, task_id: int) -> None:
    """Cancels a task."""
    await edge.tasks.Cancel(tasks_pb2.CancelRequest(task=task_pb2.TaskRef(id=task_id)))


async def fail(edge: Edge, pool: str, message: str) -> None:
    """Fails the next task of a pool for good."""
    worker = await edge.worker(pool=pool)
    (lease,) = await worker.leases(1)
    await worker.say(set_slots={"slots": 0})
    report = {"fail": {"lease": lease.lease, "message": message, "permanent": True}}
    await worker.say(reports={"number": 1, "reports": [report]})
    await worker.receipt(1)
    await worker.close()


async def test_an_alert_fires_once_it_has_lasted_and_outlasts_a_gap() -> None:
    """The alert pool has no workers either, and that causes nothing."""
    clock = ManualClock()
    async with serving(POOLS + PATIENT, clock=clock) as edge:
        watch = Watch(edge, clock, "prefix = '[prod]'")
        task = await edge.submit()
        assert await watch.states(0) == await watch.states(299) == []
        (fired,) = await watch.after(1)
        assert fired["text"].startswith(
            "[prod] Critical: Pool default has no workers. 1 task waiting. "
            "The oldest task has waited 5 min."
        )
        await cancel(edge, task)
        assert await watch.states(0) == await watch.states(59) == ["firing"]
        task = await edge.submit()
        assert await watch.states(1) == await watch.states(840) == ["firing"]
        await cancel(edge, task)
        await watch.after(0)
        _, cleared = await watch.after(60)
        assert cleared["text"] == "[prod] Cleared after 21 min: Pool default has no workers."
        assert cleared["alert"]["id"] == fired["alert"]["id"]
        assert await watch.states(3600) == await watch.states(3600) == ["firing", "cleared"]


async def test_a_pause_clears_no_alert_until_its_problem_is_gone() -> None:
    """The list shows only the pause, which is ignored here."""
    clock = ManualClock()
    async with serving(POOLS + PATIENT, clock=clock) as edge:
        watch = Watch(edge, clock, "after_s = 0\nclear_after_s = 0\nignore = ['pool_paused']")
        await edge.submit()
        assert await watch.states(0) == ["firing"]
        await edge.admin.PausePool(admin_pb2.PausePoolRequest(pool="default"))
        assert await watch.states(0) == ["firing"]
        worker = await edge.worker()
        assert await watch.states(0) == ["firing", "cleared"]
        await worker.close()


async def test_a_pool_stays_behind_when_its_webhook_goes_down() -> None:
    """The alert clears with the backlog, even during the outage."""
    with reserved_port() as port:
        pool = servers.pool(f"http://127.0.0.1:{port.getsockname()[1]}/")
        async with servers.served(f"{pool}\n[[pools]]\nname = 'alerts'\n{PATIENT}") as server:
            edge, clock = server.edge, server.clock
            ignore = "ignore = ['webhook_down', 'tasks_retrying']"
            watch = Watch(edge, clock, f"after_s = 0\nclear_after_s = 0\n{ignore}")
            paused = await server.web.post("/v1/kinds/default/held/pause")
            assert paused.is_success, paused.text
            held = await edge.submit(kind="held")
            (fired,) = await watch.after(60)
            assert fired["alert"]["condition"] == "pool_behind"
            task = await server.submit()
            for attempt in (1, 2, 3):
                await server.reaches(task, "retrying", attempt)
                await clock.advance(seconds=1)
            await server.reaches(task, "retrying", 4)
            assert await watch.states(0) == ["firing"]
            await cancel(edge, held)
            assert await watch.states(0) == ["firing", "cleared"]


@pytest.mark.parametrize("what", ["pools/default", "kinds/default/held"])
async def test_a_pause_keeps_the_alert_of_a_webhook(what: str) -> None:
    """The server forgets an outage that no request confirms, as a new leader does."""
    with reserved_port() as port:
        pool = servers.pool(f"http://127.0.0.1:{port.getsockname()[1]}/")
        async with servers.served(f"{pool}\n[[pools]]\nname = 'alerts'\n{PATIENT}") as server:
            edge, clock = server.edge, server.clock
            ignore = "ignore = ['pool_paused', 'pool_behind', 'tasks_retrying']"
            watch = Watch(edge, clock, f"after_s = 0\nclear_after_s = 0\n{ignore}")
            task = await edge.submit(kind="held")
            await server.reaches(task, "retrying", 1)
            (fired,) = await watch.after(0)
            assert fired["alert"]["condition"] == "webhook_down"
            paused = await server.web.post(f"/v1/{what}/pause")
            assert paused.is_success, paused.text
            await clock.advance(seconds=600)
            workers = await edge.admin.ListWorkers(admin_pb2.PageRequest())
            assert [one.outage for one in workers.workers] == [""]
            assert await watch.states(0) == ["firing"]
            await cancel(edge, task)
            assert await watch.states(0) == ["firing", "cleared"]


async def test_a_success_clears_the_alert_of_a_webhook_beside_a_paused_kind() -> None:
    """Between two requests, all ready tasks are paused."""
    with reserved_port() as port:
        pool = servers.pool(f"http://127.0.0.1:{port.getsockname()[1]}/")
        async with servers.served(f"{pool}\n[[pools]]\nname = 'alerts'\n{PATIENT}") as server:
            edge, clock = server.edge, server.clock
            ignore = "ignore = ['pool_behind', 'tasks_retrying']"
            watch = Watch(edge, clock, f"after_s = 0\nclear_after_s = 0\n{ignore}")
            (await server.web.post("/v1/kinds/default/held/pause")).raise_for_status()
            await edge.submit(kind="held")
            task = await server.submit()
            await server.reaches(task, "retrying", 1)
            assert await watch.states(0) == ["firing"]
            async with receiving(bound=port) as receiver:
                await clock.advance(seconds=2)
                (await receiver.next()).answer()
                await server.reaches(task, "succeeded")
            assert await watch.states(0) == ["firing", "cleared"]


async def test_a_restart_neither_repeats_an_alert_nor_loses_its_end() -> None:
    """Not even if the task that fired it was deleted."""
    clock, disk = ManualClock(), MemoryDisk()
    async with serving(POOLS + PATIENT, MemoryStore(disk), clock) as edge:
        task = await edge.submit()
        assert await Watch(edge, clock, "after_s = 0").states(0) == ["firing"]
        for action in (tasks_pb2.BULK_ACTION_CANCEL, tasks_pb2.BULK_ACTION_DELETE):
            await edge.tasks.Bulk(
                tasks_pb2.BulkRequest(action=action, filter={"pools": ["alerts"]})
            )
    async with serving(POOLS + PATIENT, MemoryStore(disk), clock) as edge:
        assert await Watch(edge, clock, "after_s = 0").states(0) == []
        await cancel(edge, task)
    async with serving(POOLS + PATIENT, MemoryStore(disk), clock) as edge:
        watch = Watch(edge, clock, "clear_after_s = 0")
        assert await watch.states(0) == [], "a new leader first has to measure waits again"
        assert await watch.states(60) == ["cleared"]
    async with serving(POOLS + PATIENT, MemoryStore(disk), clock) as edge:
        assert await Watch(edge, clock, "clear_after_s = 0").states(60) == ["cleared"]


async def test_failed_alerts_cause_no_alert_and_errors_stay_text() -> None:
    """A failure counts for the window; its message mentions nobody in a chat."""
    clock = ManualClock()
    async with serving(POOLS + PATIENT, clock=clock) as edge:
        watch = Watch(edge, clock, "after_s = 0\nclear_after_s = 0")
        await edge.submit(kind="mail", tenant="acme")
        message = (
            "<!channel> @here [see](there) @\u202ehere [a]\u202c(b) @**all** &commat;all\r[a]: b"
        )
        await fail(edge, "default", message)
        (fired,) = await watch.after(1)
        assert fired["alert"]["detail"] == f"1 task: {message}"
        for markup in "<", "@here", "@*", "](", "\u202e", "&commat;", "\r":
            assert markup not in fired["text"]
        assert "acme" not in json.dumps(fired)
        await fail(edge, "alerts", "the chat is down")
        assert await watch.states(800) == ["firing"]
        assert await watch.states(100) == ["firing", "cleared"]
        await fail(edge, "alerts", "the chat is down")
        assert await watch.states(1) == ["firing", "cleared"]


async def test_snoozes_are_not_counted_as_retries_and_hide_no_failure(monkeypatch) -> None:
    """The failure is on the last page, and its message looks like a snooze's."""
    clock = ManualClock()
    async with serving(POOLS + PATIENT, clock=clock) as edge:
        watch, worker = Watch(edge, clock, "after_s = 0"), await edge.worker()

        async def put_off(number: int, **how: Any) -> None:
            await edge.submit()
            (lease,) = await worker.leases(1)
            report = {"fail": {"lease": lease.lease, "retry_after_s": 3600, **how}}
            await worker.say(reports={"number": number, "reports": [report]})
            await worker.receipt(number)

        async def retrying() -> list[tuple[str, int]]:
            found = await edge.admin.GetAttention(attention_pb2.GetAttentionRequest())
            return [(item.signature, item.count) for item in found.items]

        for number in (1, 2, 3, 4):
            await put_off(number, snooze={"reason": f"order {number} is not paid"})
        assert await watch.after(0) == await retrying() == []
        await put_off(5, message="snoozed for too long")
        assert await retrying() == [("snoozed for too long", 1)]
        monkeypatch.setattr(survey, "FAILURES_PAGE", 2)
        assert await retrying() == [("", 1)]
        (fired,) = await watch.after(0)
        assert (fired["alert"]["condition"], fired["alert"]["count"]) == ("tasks_retrying", 1)
        await worker.close()


async def test_an_alert_can_be_text_alone_and_quote_nothing() -> None:
    """For a strict chat, and for errors that name people."""
    clock = ManualClock()
    async with serving(POOLS + PATIENT, clock=clock) as edge:
        await edge.submit(kind="mail")
        await fail(edge, "default", "Ann has no address")
        watch = Watch(edge, clock, "after_s = 0\ndetails = false\ntext_only = true")
        assert await watch.after(0) == [{"text": "Critical: Tasks of kind mail have failed."}]


async def test_an_erasure_deletes_alerts_that_quote_and_names_undelivered_ones(
    tmp_path: Path, capsys
) -> None:
    """The alert stays open, so it neither fires again nor loses its end."""
    clock = ManualClock()
    store = f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\n"
    async with serving(POOLS + PATIENT.replace("[store]\n", store), clock=clock) as edge:
        watch, me = Watch(edge, clock, "after_s = 0\nclear_after_s = 0"), Terminal(edge, capsys)
        await edge.submit(kind="mail", tags={"customer": "7"})
        await fail(edge, "default", "Annabel has no address")
        (fired,) = await watch.after(1)
        assert "Annabel" in fired["text"]
        erase = ("erase", "--tag", "customer=7", "--yes")
        assert "has not been delivered" in await me.type(*erase)
        assert me.code == 1
        await fail(edge, "alerts", "the chat is down")
        assert "also removed: alerts" in await me.type(*erase)
        assert me.code == 0
        assert await watch.states(1) == ["cleared"]
    for name in ("q.db", "q.db-figures"):
        assert b"Annabel" not in (tmp_path / name).read_bytes()


async def test_an_erasure_leaves_no_name_of_a_schedule_in_alerts() -> None:
    """Its open alert clears at once, without the name. That of another schedule stays open."""
    clock = ManualClock()
    async with (
        serving(POOLS + PATIENT, clock=clock) as edge,
        Client(str(edge.server.address)) as client,
    ):
        watch = Watch(edge, clock, "after_s = 0\nclear_after_s = 0\ndetails = false")
        for name in ("annabel", "other"):
            await client.put_schedule(
                ScheduleSpec(name=name, cron="* * * * *", template=TaskSpec("job"))
            )
            await client.pause_schedule(name)
        assert "annabel" in json.dumps(await watch.after(120))
        for task in [task async for task in client.list()]:
            await cancel(edge, task.id)
        await client.remove_schedule("annabel")
        assert (await watch.alerter.delete_quoting())[1] == []
        (cleared,) = await watch.after(60)
        assert cleared["alert"]["state"] == "cleared"
        assert "annabel" not in json.dumps(cleared)
        await client.remove_schedule("other")
        assert (await watch.after(0))[-1]["alert"]["name"] == "other"
        _, (left,) = await watch.alerter.delete_quoting()
        assert "has not been delivered" in left


async def test_a_full_alert_pool_does_not_stop_an_erasure() -> None:
    """The alert that cannot clear is named."""
    clock = ManualClock()
    async with (
        serving(f"{POOLS}max_pending = 1\n{PATIENT}", clock=clock) as edge,
        Client(str(edge.server.address)) as client,
    ):
        watch = Watch(edge, clock, "after_s = 0")
        await client.put_schedule(
            ScheduleSpec(name="s", cron="* * * * *", template=TaskSpec("job"))
        )
        await client.pause_schedule("s")
        assert await watch.states(120) == ["firing"]
        await client.remove_schedule("s")
        assert "cannot clear" in (await watch.alerter.delete_quoting())[1][0]


async def test_memory_that_hovers_at_its_limit_is_one_alert() -> None:
    """The full server admits it, and lists the condition for each of its pools."""
    clock, payload = ManualClock(), bytes(1_000_000)
    async with serving(f"{POOLS}{PATIENT}max_memory_bytes = 16_777_216", clock=clock) as edge:
        watch = Watch(edge, clock, "after_s = 20\nclear_after_s = 0")
        ids = [await edge.submit(payload=payload, delay_s=600) for _ in range(16)]
        assert await watch.states(0) == []
        await edge.submit(payload=payload, delay_s=600)
        (fired,) = await watch.after(20)
        assert "short of memory. It is full, so submits are refused" in fired["text"]
        found = await edge.admin.GetAttention(attention_pb2.GetAttentionRequest(pool="default"))
        assert [item.condition for item in found.items] == ["memory_full"]
        for task_id in ids:
            await edge.tasks.Cancel(tasks_pb2.CancelRequest(task={"id": task_id}))
        assert await watch.states(10) == ["firing", "cleared"]


async def test_many_failures_of_one_kind_hide_no_other_kind(monkeypatch) -> None:
    """A kind whose failed task was deleted gets no alert."""
    monkeypatch.setattr(alerter, "FAILURES_MAX", 2)
    clock = ManualClock()
    async with serving(POOLS + PATIENT, clock=clock) as edge:
        for kind in ("deleted", "rare", "storm", "storm", "storm"):
            await edge.submit(kind=kind)
            await fail(edge, "default", "broken")
        action = tasks_pb2.BULK_ACTION_DELETE
        await edge.tasks.Bulk(tasks_pb2.BulkRequest(action=action, filter={"kinds": ["deleted"]}))
        fired = await Watch(edge, clock, "after_s = 0").after(1)
        assert sorted(one["alert"]["kind"] for one in fired) == ["rare", "storm"]


async def test_cancelled_tasks_hide_no_failure(monkeypatch, tmp_path: Path) -> None:
    """Each page of the listing passes only a few of them. The repair clears the alert."""
    listed = []

    async def check(watch: Watch) -> list[dict[str, Any]]:
        with monkeypatch.context() as patch:
            patch.setattr(pages, "SAMPLE", 2)
            patch.setattr(pages, "LOOKED_AT_MAX", 2)
            patch.setattr(pages, "PAGE_S", -1)
            patch.setattr("cronoq_server.api.services.tasks.SEARCH_FOR_S", -1)
            await watch.alerter.check()
            listed[:] = (await watch.edge.admin.GetAttention(GetAttentionRequest())).items
        return await payloads(watch.edge)

    clock = ManualClock()
    store = f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\n"
    text = POOLS + PATIENT.replace("[store]\n", store)
    async with serving(text + "[figures]\nenabled = false", clock=clock) as edge:
        for _ in range(12):
            await edge.submit(kind="bill")
            await fail(edge, "default", "bounced")
        for _ in range(30):
            await edge.submit(kind="reminder")
        cancel, delete = tasks_pb2.BULK_ACTION_CANCEL, tasks_pb2.BULK_ACTION_DELETE
        await edge.tasks.Bulk(tasks_pb2.BulkRequest(action=cancel, filter={"kinds": ["reminder"]}))
        watch = Watch(edge, clock, "after_s = 0\nclear_after_s = 0")
        (fired,) = await check(watch)
        assert fired["text"].endswith("bill have failed. 12 tasks: bounced")
        assert [one.count for one in listed if one.kind == "bill"] == [12]
        await edge.tasks.Bulk(tasks_pb2.BulkRequest(action=delete, filter={"kinds": ["bill"]}))
        assert [one["alert"]["state"] for one in await check(watch)] == ["firing", "cleared"]


@pytest.mark.parametrize("supersedes", [True, False])
async def test_a_debounce_does_not_put_off_the_alert_of_a_pool_without_workers(supersedes) -> None:
    """Its task is ready only now and then. A task that is new work does start the time anew."""
    clock = ManualClock()
    async with serving(POOLS + PATIENT, clock=clock) as edge:
        watch = Watch(edge, clock, "after_s = 30")
        mode = "SUPERSEDE_WAITING" if supersedes else "SUPERSEDE_UNSPECIFIED"
        task_id = 0
        for _ in range(3):
            earlier, task_id = task_id, await edge.submit(sequence="s", supersede=mode, delay_s=5)
            if earlier and not supersedes:
                await cancel(edge, earlier)
            await watch.after(0)
            await clock.advance(seconds=20)
            fired = await watch.after(0)
        assert [one["alert"]["condition"] for one in fired] == ["pool_without_workers"] * supersedes


def test_a_promotion_that_is_verified_repeats_no_alert() -> None:
    """The term began in doubt, and the former leader has since confirmed its commits."""
    config = AlertsConfig(after_s=0, ignore=frozenset())
    items, now = [_failed("k", SECOND)], Now(SECOND, SECOND)
    (fired,) = alerts.Tracker(now).changes(config, items, [], now)
    verified = Fork(7, 2 * SECOND, "promoted", 1, 6, 5, 100)
    lineage = Lineage(forks=(msgspec.structs.replace(verified, is_doubtful=True),))
    for known, count in (((), 1), ((verified,), 0)):
        lost_until = lineage.updated(known).lost_until
        due = alerts.Tracker(now).changes(config, items, [fired.alert], now, lost_until=lost_until)
        assert len(due) == count


async def test_a_server_checks_by_itself_and_any_worker_gets_the_alert(tmp_path: Path) -> None:
    """The first check of a leader is at once."""
    text = f"{POOLS}[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\n"
    async with serving(text) as edge:
        await edge.submit()
        await edge.admin.PausePool(admin_pb2.PausePoolRequest(pool="default"))
    async with serving(f"{text}{ALERTS}after_s = 0\nkind = 'page'") as edge:
        worker = await edge.worker(pool="alerts", kinds=["page"])
        (lease,) = await worker.leases(1)
        assert json.loads(lease.payload)["text"].startswith("Warning: Pool default is paused.")
        await worker.close()


async def test_an_open_alert_fires_again_after_a_restore_without_a_notice(tmp_path: Path) -> None:
    """It may have cleared since the backup, and `raise-epoch` reports no loss."""
    text = f"{POOLS}[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\n"
    clock = ManualClock()
    async with serving(text, clock=clock) as edge:
        await edge.submit()
        (first,) = await Watch(edge, clock, "after_s = 0").after(0)
        action = tasks_pb2.BULK_ACTION_CANCEL
        await edge.tasks.Bulk(tasks_pb2.BulkRequest(action=action, filter={"pools": ["alerts"]}))
    assert await asyncio.to_thread(raise_epoch, configuration.parse(text), 0)
    async with serving(f"{text}{ALERTS}after_s = 0") as edge:
        worker = await edge.worker(pool="alerts")
        (lease,) = await worker.leases(1)
        again = json.loads(lease.payload)["alert"]
        assert (again["id"], again["state"]) == (first["alert"]["id"], "firing")
        await worker.close()


async def test_an_alert_reaches_a_chat_as_the_whole_body() -> None:
    """The chat's pool is a webhook without a secret."""
    clock = ManualClock()
    async with receiving(secret=None) as chat:
        pool = servers.pool(chat.url, "body = 'payload'", secret="", name="alerts")
        async with serving(f"[[pools]]\nname = 'default'\n{pool}", clock=clock) as edge:
            await edge.submit()
            (fired,) = await Watch(edge, clock, "after_s = 0").after(0)
            delivery = await chat.next()
            assert json.loads(delivery.body) == fired
            delivery.answer()


def _failed(kind: str, at: int) -> Item:
    return Item(condition="tasks_failed", severity="critical", kind=kind, count=1, last_unix_ns=at)


def test_a_storm_gets_a_bounded_number_of_alerts() -> None:
    """The rest share one, and get theirs as others clear."""
    now, config = Now(SECOND, SECOND), AlertsConfig(after_s=0, clear_after_s=0)
    tracker, opened = alerts.Tracker(now), set[OpenAlert]()

    def check(kinds: range) -> int:
        changes = tracker.changes(config, [_failed(f"k{n}", 1) for n in kinds], list(opened), now)
        opened.symmetric_difference_update(change.alert for change in changes)
        return len(changes)

    assert (check(range(150)), check(range(150))) == (alerts.OPEN_MAX + 1, 0)
    assert sum(one.condition == alerts.TOO_MANY for one in opened) == 1
    for _ in range(2):
        check(range(100, 150))
    assert {one.kind for one in opened} == {f"k{n}" for n in range(100, 150)}


def test_failures_behind_newer_ones_do_not_clear_early() -> None:
    """They clear when the last that was seen leaves the window."""
    config = AlertsConfig(after_s=0, clear_after_s=0, ignore=frozenset())
    tracker = alerts.Tracker(began := Now(SECOND, SECOND))
    assert not tracker.changes(
        replace(config, ignore=frozenset({"tasks_failed"})), [_failed("k", SECOND)], [], began
    )
    (fired,) = tracker.changes(config, [_failed("k", SECOND)], [], began)
    for second, count in ((900, 0), (901, 1)):
        now = Now(second * SECOND, second * SECOND)
        assert len(tracker.changes(config, [], [fired.alert], now, more_failures=True)) == count


SHARD = "[[shards]]\nname = 's{0}'\nnumber = {0}\npools = ['{1}']\nendpoint = 'http://h:{0}'\n"


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (ALERTS, "there is no pool 'alerts'"),
        (POOLS + "[alerts]\npool = 'default'", "must not be the default pool"),
        ("[[pools]]\nname = 'alerts'\n" + ALERTS, "must not be the default pool"),
        (POOLS + ALERTS + "after_s = 900", r"window_s.*at least after_s \+ 20"),
        (POOLS + ALERTS + "ignore = ['pool_late']", "must be one of"),
        (POOLS + ALERTS + SHARD.format(1, "default") + SHARD.format(2, "alerts"), "an alert_pool"),
        (
            POOLS
            + SHARD.format(1, "default")
            + SHARD.format(2, "alerts")
            + "alert_pool = 'alerts'",
            r"shards\[0\].alert_pool.*must be given",
        ),
    ],
)
def test_settings_that_would_lose_alerts_are_refused(text: str, problem: str) -> None:
    """The message names the cause."""
    with pytest.raises(ConfigError, match=problem):
        configuration.parse(text)


def test_a_reload_turns_alerts_on_and_every_condition_can_be_ignored() -> None:
    """Also together with their new pool."""
    reloaded = plan(configuration.parse(""), configuration.parse(POOLS + ALERTS))
    assert (configuration.alert_pool(reloaded.config), reloaded.waiting) == ("alerts", ())
    assert tuple(Condition) == CONDITIONS


async def test_other_kinds_in_the_alert_pool_cause_alerts() -> None:
    """An alert that fails still causes none."""
    clock = ManualClock()
    async with serving(POOLS + PATIENT, clock=clock) as edge:
        watch = Watch(edge, clock, "after_s = 0")
        for kind in ("alert", "report"):
            await edge.submit(kind=kind, pool="alerts", payload=b"{}")
            await fail(edge, "alerts", "broken")
        await watch.after(1)
        fired = [one["alert"] for one in await watch.after(1) if one]
        assert [(one["condition"], one["kind"]) for one in fired] == [("tasks_failed", "report")]


@pytest.mark.parametrize(("kind", "expected"), [("report", ["no_suitable_worker"]), ("alert", [])])
async def test_an_unserved_kind_in_the_alert_pool_causes_an_alert(
    kind: str, expected: list[str]
) -> None:
    """Also if nothing else waits there, but not if it is the kind of alerts."""
    clock = ManualClock()
    async with serving(POOLS + PATIENT, clock=clock) as edge:
        worker = await edge.worker(pool="alerts", kinds=list({"report", "alert"} - {kind}))
        await edge.submit(kind=kind, pool="alerts", payload=b"{}")
        fired = await Watch(edge, clock, "after_s = 0").after(0)
        assert [one["alert"]["condition"] for one in fired if one] == expected
        await worker.close()


async def test_a_subtask_of_an_alert_causes_no_alert() -> None:
    """It runs in the alert pool too, and fails for as long as the chat is down."""
    clock = ManualClock()
    async with serving(POOLS + PATIENT, clock=clock) as edge:
        watch = Watch(edge, clock, "after_s = 0")
        worker = Worker(pool="alerts", endpoint=str(edge.server.address))

        @worker.handler("alert")
        async def alert(_: object, attempt: Attempt) -> None:
            await attempt.subtask(TaskSpec("post", {}), name="post")

        @worker.handler("post")
        async def post(_: object) -> None:
            raise Permanent("the chat is down")

        async with worker, Client(str(edge.server.address)) as client, asyncio.timeout(60):
            await client.wait(await client.submit("alert", {}, pool="alerts"))
            assert "post" in {group.kind for group in await client.failures()}
            await watch.after(0)
            assert await watch.after(0) == [{}, {}]


async def test_a_subtask_of_other_work_in_the_alert_pool_causes_an_alert() -> None:
    """Also if an alert has since started a subtask of the same kind."""
    clock = ManualClock()
    async with serving(POOLS + PATIENT, clock=clock) as edge:
        watch = Watch(edge, clock, "after_s = 0")
        worker = Worker(pool="alerts", endpoint=str(edge.server.address))

        async def start(_: object, attempt: Attempt) -> None:
            await attempt.all_settled(attempt.subtask(TaskSpec("post", {}), name="post"))

        for kind in ("report", "alert"):
            worker.handler(kind)(start)

        @worker.handler("post")
        async def post(_: object) -> None:
            raise Permanent("broken")

        async with worker, Client(str(edge.server.address)) as client, asyncio.timeout(60):
            for kind in ("report", "alert"):
                await client.wait(await client.submit(kind, {}, pool="alerts"))
        await watch.after(0)
        fired = [one["alert"] for one in await watch.after(0) if one]
        assert [(one["condition"], one["kind"]) for one in fired] == [("tasks_failed", "post")]


def test_each_loss_of_commits_has_its_own_alert() -> None:
    """A better estimate of the first loss causes none."""
    now, config = Now(SECOND, SECOND), AlertsConfig(after_s=0)

    def changes(losses: dict[int, str], *opened: OpenAlert) -> list[alerts.Change]:
        leader = admin_pb2.ServerInfo(
            leader=True, store_losses=list(losses.values()), store_losses_unix_ns=list(losses)
        )
        return alerts.Tracker(now).changes(config, conditions.of_servers([leader]), opened, now)

    (first,) = changes({1: "5 tasks"})
    assert changes({1: "7 tasks"}, first.alert) == []
    (second,) = changes({1: "7 tasks", 2: "90 tasks"}, first.alert)
    assert (second.is_open, second.detail) == (True, "90 tasks")


@pytest.mark.parametrize("lost_at", [2, 9], ids=["past", "clock-behind"])
def test_an_open_alert_fires_once_more_after_a_loss(lost_at: int, monkeypatch) -> None:
    """Its `cleared` may be among the lost commits. The repeat needs no room of its own."""
    monkeypatch.setattr(alerts, "OPEN_MAX", 1)
    config = configuration.parse(POOLS + ALERTS + "after_s = 0\nignore = ['store_loss']").alerts
    down = conditions.of_missing_shard("gpu")
    loss = Item(condition=Condition.STORE_LOSS, since_unix_ns=lost_at)

    def changes(at: int, items: list[Item], *opened: OpenAlert) -> list[alerts.Change]:
        return alerts.Tracker(Now(at, at)).changes(config, items, opened, Now(at, at))

    (first,) = changes(1, [down])
    assert changes(3, [loss], first.alert) == []
    (again,) = changes(3, [down, loss], first.alert)
    assert (again.is_open, again.alert.id) == (True, first.alert.id)
    assert again.alert.since > first.alert.since
    assert changes(4, [down, loss], again.alert) == []


def hung(*severities: str) -> list[Item]:
    """An item for each of a pool's workers with hung handlers."""
    return [Item(condition=Condition.HANDLERS_HUNG, severity=one) for one in severities]


@pytest.mark.parametrize("restart_s", [None, 620, 930])
def test_a_warning_escalates_once_it_has_stayed_critical(
    restart_s: int | None, monkeypatch
) -> None:
    """It keeps its id and start, needs no room of its own, and is critical until it clears."""
    monkeypatch.setattr(alerts, "OPEN_MAX", 1)
    mild, severe = hung("warning"), hung("warning", "critical")
    surveys = {0: mild, 300: mild, 310: severe, 600: severe, 610: mild, 620: severe, 920: severe}
    surveys |= {930: mild, 1300: mild, 1310: severe, 1700: severe, 1710: [], 1770: []}
    tracker, opened, sent = alerts.Tracker(Now(0, 0)), [], []
    for at_s, items in surveys.items():
        now = Now(at_s * SECOND, at_s * SECOND)
        if at_s == restart_s:
            tracker = alerts.Tracker(now)
        for change in tracker.changes(AlertsConfig(), items, opened, now):
            assert change.alert.since == 0
            assert all(one.id == change.alert.id for one in opened)
            opened = [change.alert]
            sent.append((at_s, change.is_open, change.alert.severity))
    assert sent == [(300, True, "warning"), (920, True, "critical"), (1770, False, "critical")]


def test_an_alert_that_fires_again_after_a_loss_stays_critical() -> None:
    """Otherwise a receiver of only critical alerts would miss its end."""
    config, before, after = AlertsConfig(after_s=0), Now(1, 1), Now(3, 3)
    (first,) = alerts.Tracker(before).changes(config, hung("critical"), [], before)
    tracker = alerts.Tracker(after)
    (again,) = tracker.changes(config, hung("warning"), [first.alert], after, lost_until=2)
    assert again.alert.severity == "critical"


async def test_hung_handlers_do_not_clear_while_they_cannot_be_counted() -> None:
    """Those of a silent worker are unknown, and a new leader needs a lease TTL to find them."""
    clock, disk = ManualClock(), MemoryDisk()
    text = POOLS.replace("'default'", "'default'\nlease_ttl_s = 300") + PATIENT
    settings = "after_s = 0\nclear_after_s = 0\nignore = ['worker_unresponsive', 'leader_changed']"
    async with serving(text, MemoryStore(disk), clock) as edge:
        watch, worker = Watch(edge, clock, settings), await edge.worker()
        task = await edge.submit()
        (lease,) = await worker.leases(1)
        await cancel(edge, task)
        await worker.hear("aborts")
        for number in (1, 2):
            await clock.advance(seconds=150)
            await worker.say(heartbeats={"number": number, "leases": [lease.lease]})
            await worker.hear("receipt")
        assert await watch.states(0) == ["firing"]
        await clock.advance(seconds=150)
        assert await watch.states(0) == ["firing"], "its heartbeat is overdue"
    async with serving(text, MemoryStore(disk), clock) as edge:
        resume = {"session_token": worker.registered.session_token, "leases": [lease.lease]}
        watch, worker = Watch(edge, clock, settings), await edge.worker(resume=resume)
        await worker.hear("aborts")
        assert await watch.states(60) == ["firing"]
        await worker.say(reports={"number": 1, "reports": [{"fail": {"lease": lease.lease}}]})
        await worker.receipt(1)
        assert await watch.states(0) == ["firing", "cleared"]


async def test_an_alert_names_a_resource_with_a_colon_and_no_value() -> None:
    """Resources that begin alike have an alert each."""
    per_value = {"api:eu": "true", "api:us": "true", "host": "true", "host:own": "false"}
    config = "".join(
        f"[[resources]]\nname = '{name}'\npermits = 1\nper_value = {flag}\n"
        for name, flag in per_value.items()
    )
    clock = ManualClock()
    async with serving(POOLS + PATIENT + config, clock=clock) as edge:
        for name in ("api:eu:a", "api:eu:b", "api:us:a", "host:a:8443", "host:own"):
            await edge.admin.SetResource(admin_pb2.SetResourceRequest(name=name, permits=0))
            await edge.submit(resources={name: 1})
        fired = await Watch(edge, clock, "after_s = 0\nignore = ['pool_without_workers']").after(0)
    assert sorted(one["alert"]["name"] for one in fired) == list(per_value)

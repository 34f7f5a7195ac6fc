"""Scenario steps for scripted servers, real servers and the connections to them."""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
from collections.abc import Mapping
from typing import Any

from cronoq_server._proto import tasks_pb2

from .cluster import ServerProcess
from .matcher import abbreviate, in_order, mismatch, spread_of_delays, tries_in_windows
from .runner import Failure, Runner, Step
from .scripted_server import Exchange, accepted, make_lease, make_status
from .steps_participant import check

Fields = Mapping[str, Any]

LEASES_PER_BATCH = 400
REPORTS = ("complete", "fail", "nack", "cancelled")


def exchange_of(runner: Runner, name: str) -> Exchange:
    """Returns a call that an earlier step took."""
    return runner.exchanges[name]


# --- streams of workers ---------------------------------------------------------------------------


async def stream(runner: Runner, peer: Any, fields: Fields) -> None:
    """Takes the next worker's stream and reads its registration; accepts it if requested.

    `repeats` names an earlier stream whose proposed token it must have.
    """
    exchange = await runner.peers[peer].next_call("Work")
    runner.exchanges[fields.get("as", "s")] = exchange
    message = await exchange.next()
    if "register" not in message:
        raise Failure(f"the first message is {abbreviate(message)}")
    exchange.register = message["register"]
    check(fields.get("register", {}), exchange.register)
    if "repeats" in fields:
        token = exchange_of(runner, fields["repeats"]).register["proposal"]["session_token"]
        check({"proposal": {"session_token": token}}, exchange.register)
    check(fields.get("headers", {}), exchange.headers)
    if "accept" in fields:
        await accept(runner, fields.get("as", "s"), {"with": fields["accept"]})


async def accept(runner: Runner, name: Any, fields: Fields) -> None:
    """Accepts a worker."""
    exchange = exchange_of(runner, name)
    given = dict(fields.get("with") or {})
    exchange.confirms_heartbeats = given.pop("confirm_heartbeats", True)
    exchange.has_columns = given.get("columns", False)
    await exchange.write({"registered": accepted(exchange.register, exchange.is_old, given)})


async def write(runner: Runner, name: Any, fields: Fields) -> None:
    """Sends any message."""
    await exchange_of(runner, name).write(fields["message"])


async def lease(runner: Runner, name: Any, fields: Fields) -> None:
    """Sends leases: as one batch, or one by one to where the old protocol is spoken."""
    exchange = exchange_of(runner, name)
    leases = [make_lease(given) for given in fields["leases"]]
    if exchange.is_old or fields.get("single"):
        for each in leases:
            await exchange.write({"lease": each})
    else:
        await exchange.write({"leases": {"leases": leases}})


async def reports(runner: Runner, name: Any, fields: Fields) -> None:
    """Reads as many reports as are expected, over the messages that they come in."""
    exchange = exchange_of(runner, name)
    expected = fields["expect"]
    found: list[Any] = []
    numbers: list[int] = []
    while len(found) < len(expected):
        message = await exchange.next()
        if "reports" in message:
            numbers.append(message["reports"]["number"])
            for report in message["reports"].get("reports", ()):
                found += _rows(report) if exchange.has_columns else [report]
            if fields.get("confirm", True):
                await exchange.write({"receipt": {"reports": numbers[-1]}})
        elif exchange.is_old and any(kind in message for kind in REPORTS):
            found.append(message)
        else:
            raise Failure(f"{abbreviate(message)} came instead of a report")
    check({"unordered": expected}, found)
    check(fields.get("numbers", {}), numbers)
    runner.saved[fields.get("as", "reports")] = {"numbers": numbers, "found": found}


def _rows(report: Fields) -> list[Fields]:
    """Successes in columns as the single reports that they stand for."""
    if "completes" not in report:
        return [report]
    columns = report["completes"]
    return [
        {"complete": {"lease": one, "output": output, "content_type": columns.get("content_type")}}
        for one, output in zip(columns["leases"], columns["outputs"], strict=True)
    ]


async def count_reports(runner: Runner, name: Any, fields: Fields) -> None:
    """Reads `count` reports, each matching a pattern; checks the messages that they came in."""
    exchange = exchange_of(runner, name)
    numbers: list[int] = []
    most = found = 0
    while found < fields["count"]:
        message = await exchange.next()
        here = message.get("reports", {}).get("reports", [])
        check({"each": fields["like"]}, here)
        found += len(here)
        most = max(most, len(here))
        numbers.append(message["reports"]["number"])
        await exchange.write({"receipt": {"reports": numbers[-1]}})
    check(list(range(1, len(numbers) + 1)), numbers)
    check(fields.get("messages", {}), len(numbers))
    check(fields.get("most", {}), most)
    check(fields.get("largest", {}), max(exchange.sizes))


async def reports_and_slots(runner: Runner, name: Any, fields: Fields) -> None:
    """Reads reports and SetSlots(0), in either order."""
    exchange = exchange_of(runner, name)
    found: list[Any] = []
    slots = 0
    while len(found) < len(fields["expect"]) or not slots:
        message = await exchange.next()
        if "set_slots" in message:
            check({"set_slots": {"slots": 0}}, message)
            slots += 1
        else:
            found.extend(message["reports"]["reports"])
            await exchange.write({"receipt": {"reports": message["reports"]["number"]}})
    check(fields["expect"], found)


async def lease_of(runner: Runner, name: Any, fields: Fields) -> None:
    """Sends one lease whose fields are given as one value."""
    await lease(runner, name, {"leases": [{"lease": 1, **fields["lease"]}]})


async def many_leases(runner: Runner, name: Any, fields: Fields) -> None:
    """Sends `count` leases, in batches."""
    numbers = range(1, fields["count"] + 1)
    for first in range(0, len(numbers), LEASES_PER_BATCH):
        batch = numbers[first : first + LEASES_PER_BATCH]
        await lease(runner, name, {"leases": [{"lease": number} for number in batch]})


async def large_leases(runner: Runner, name: Any, fields: Fields) -> None:
    """Sends `count` leases with large payloads, each in a message of its own, without waiting."""
    for number in range(1, fields["count"] + 1):
        given = {"payload": bytes(fields["size"]), "content_type": "application/octet-stream"}
        await lease(runner, name, {"leases": [{"lease": number, **given}]})


async def read(runner: Runner, name: Any, fields: Fields) -> None:
    """Reads the next message that is no heartbeat."""
    check(fields["like"], await exchange_of(runner, name).next())


async def beat(runner: Runner, name: Any, fields: Fields) -> None:
    """Reads heartbeats until one matches."""
    found = await exchange_of(runner, name).beat(fields.get("like", {}))
    if fields.get("confirm"):
        number = found["heartbeats"]["number"]
        await exchange_of(runner, name).write({"receipt": {"heartbeats": number}})
    runner.saved[fields.get("as", "beat")] = found


async def received(runner: Runner, name: Any, fields: Fields) -> None:
    """Compares everything that a stream has brought so far."""
    log = exchange_of(runner, name).log
    if "order" in fields:
        problem = in_order(fields["order"], log)
        if problem:
            raise Failure(problem)
    for pattern in fields.get("never", ()):
        bad = [message for message in log if not mismatch(pattern, message)]
        if bad:
            raise Failure(f"unexpected {abbreviate(bad[0])}")
    if "count" in fields:
        of = [message for message in log if not mismatch(fields["count"]["like"], message)]
        check(fields["count"]["is"], len(of))


async def half_closed(runner: Runner, name: Any, _: Fields) -> None:
    """Waits until the participant has half-closed the call."""
    await exchange_of(runner, name).half_closed()


async def over(runner: Runner, name: Any, _: Fields) -> None:
    """Waits until a call has ended, with any status."""
    await exchange_of(runner, name).over()


async def still_open(runner: Runner, name: Any, _: Fields) -> None:
    """Fails if a call has ended."""
    if exchange_of(runner, name).is_over:
        raise Failure("the call has ended")


async def end(runner: Runner, name: Any, fields: Fields) -> None:
    """Ends a call, with an error if a code is given."""
    exchange_of(runner, name).end(fields)


async def refuse(runner: Runner, peer: Any, fields: Fields) -> None:
    """Ends the next streams so, one after another."""
    for _ in range(fields.get("times", 1)):
        exchange = await runner.peers[peer].next_call("Work")
        exchange.end(fields)


async def delays(runner: Runner, peer: Any, fields: Fields) -> None:
    """Ends stream after stream and checks the delays between them."""
    instants: list[tuple[float, float]] = []
    for _ in range(fields["count"]):
        exchange = await runner.peers[peer].next_call("Work")
        exchange.end({"code": "UNAVAILABLE"})
        await exchange.over()
        assert exchange.ended_at is not None
        instants.append((exchange.arrived_at, exchange.ended_at))
    pairs = itertools.pairwise(instants)
    waited = [following[0] - this[1] for this, following in pairs]
    initial = fields["initial"]
    # What a busy machine may add to each: the load is the processes that wait for a processor.
    slack = 0.3 + 0.1 * os.getloadavg()[0] / (os.cpu_count() or 1)
    problem = spread_of_delays(waited, initial, fields["bound"], slack)
    problem = problem or tries_in_windows([at for at, _ in instants], 10 * initial, 4)
    if problem:
        raise Failure(f"{problem}; delays {[round(delay, 3) for delay in waited]}")


async def streams(runner: Runner, peer: Any, fields: Fields) -> None:
    """Compares how many streams a peer has seen."""
    check(fields["total"], runner.peers[peer].count("Work"))


# --- other calls ----------------------------------------------------------------------------------


async def call(runner: Runner, peer: Any, fields: Fields) -> None:
    """Takes the next call of a method; answers or refuses it if requested.

    `repeats` names an earlier try of the same call.
    """
    exchange = await runner.peers[peer].next_call(fields["method"])
    name = fields.get("as", "c")
    runner.exchanges[name] = exchange
    request = await exchange.next()
    runner.saved[name] = request
    check(fields.get("request", {}), request)
    check(fields.get("headers", {}), exchange.headers)
    if "repeats" in fields:
        call_id = exchange_of(runner, fields["repeats"]).headers["cronoq-try"].rpartition("/")[0]
        check({"cronoq-try": {"contains": f"{call_id}/"}}, exchange.headers)
    if "answer" in fields:
        await answer(runner, name, {"with": fields["answer"]})
    if "refuse" in fields:
        exchange.end(fields["refuse"])


async def refuse_calls(runner: Runner, peer: Any, fields: Fields) -> None:
    """Refuses call after call of a method until an earlier command has its answer."""
    given_up: asyncio.Future[Any] = runner.answers[fields["until"]]
    while True:
        coming: asyncio.Future[Any] = asyncio.ensure_future(
            runner.peers[peer].next_call(fields["method"])
        )
        await asyncio.wait({coming, given_up}, return_when=asyncio.FIRST_COMPLETED)
        if not coming.done():
            coming.cancel()
            return
        coming.result().end(fields["refuse"])


async def answer(runner: Runner, name: Any, fields: Fields) -> None:
    """Answers a call."""
    exchange = exchange_of(runner, name)
    await exchange.write(fields.get("with", {}))
    exchange.end({})


async def submits(runner: Runner, peer: Any, fields: Fields) -> None:
    """Answers requests for submission until `count` tasks have come; checks how they came."""
    method = fields.get("method", "SubmitMany")
    keys: list[str] = []
    requests = most_open = most = 0
    while len(keys) < fields["count"]:
        exchange = await runner.peers[peer].next_call(method)
        most_open = max(most_open, 1 + runner.peers[peer].waiting(method))
        request = await exchange.next()
        requests += 1
        tasks = request["tasks"] if "tasks" in request else [request["task"]]
        most = max(most, len(tasks))
        first = len(keys) + 1
        keys += [task.get("key", "") for task in tasks]
        numbered = [{"id": first + place} for place in range(len(tasks))]
        if fields.get("in_order"):
            numbered = [{"id": task["key"]} for task in tasks]
            if [int(each["id"]) for each in numbered] != list(
                range(int(numbered[0]["id"]), int(numbered[0]["id"]) + len(tasks))
            ):
                raise Failure(f"a request has the tasks {abbreviate(keys[first - 1 :])}")
        if "tasks" not in request:
            await exchange.write(numbered[0])
        elif method == "SubmitMany":
            await exchange.write({"outcomes": [{"response": each} for each in numbered]})
        else:
            await exchange.write({"tasks": numbered})
        exchange.end({})
    check(fields.get("requests", {}), requests)
    check(fields.get("most", {}), most)
    check(fields.get("in_flight", {}), most_open)


async def submit_many_outcomes(runner: Runner, peer: Any, fields: Fields) -> None:
    """Answers one SubmitMany: an id, or a code with its reason, for each task."""
    exchange = await runner.peers[peer].next_call("SubmitMany")
    await exchange.next()
    outcomes = tasks_pb2.SubmitManyResponse()
    for given in fields["outcomes"]:
        outcome = outcomes.outcomes.add()
        if "id" in given:
            outcome.response.id = given["id"]
        else:
            details = given.get("details", {})
            outcome.error.CopyFrom(make_status(given["code"], "refused", given["reason"], details))
    await exchange.write_message(outcomes)
    exchange.end({})


async def wait_error(runner: Runner, name: Any, fields: Fields) -> None:
    """Sends an error for one task of a WaitMany stream."""
    message = tasks_pb2.TaskResults()
    error = message.errors.add()
    error.task.id = fields["task"]
    error.status.CopyFrom(make_status(fields["code"], "refused", fields["reason"], {}))
    await exchange_of(runner, name).write_message(message)


async def result_of(runner: Runner, name: Any, fields: Fields) -> None:
    """Sends the result of task 1 on a WaitMany stream."""
    result = {"id": 1, "output_available": True, **fields["result"]}
    await exchange_of(runner, name).write({"results": [result]})


async def calls(runner: Runner, peer: Any, fields: Fields) -> None:
    """Compares how many calls of a method a peer has seen."""
    check(fields["total"], runner.peers[peer].count(fields["method"]))


# --- peers, proxies, clusters ---------------------------------------------------------------------


async def stop_peer(runner: Runner, name: Any, _: Fields) -> None:
    """Closes a peer's port and connections."""
    await runner.peers[name].go_down()


async def start_peer(runner: Runner, name: Any, _: Fields) -> None:
    """Opens a peer's port again."""
    await runner.peers[name].start()


async def go_away(runner: Runner, name: Any, _: Fields) -> None:
    """Sends GOAWAY, lets open calls go on, and takes new ones on the same port."""
    runner.tasks.append(runner.peers[name].go_away())


async def proxy(runner: Runner, name: Any, fields: Fields) -> None:
    """Changes what a proxy does."""
    of = runner.proxies[name]
    if "mode" in fields:
        of.set_mode(fields["mode"])
    if fields.get("cut"):
        of.cut()
    if "cut_after" in fields:
        of.cut_after(fields["cut_after"])
    if "delay" in fields:
        of.delay = fields["delay"]


async def connections(runner: Runner, name: Any, fields: Fields) -> None:
    """Waits until a proxy has accepted `at_least` connections."""
    await runner.proxies[name].accepted(fields["at_least"])


def replica_of(runner: Runner, name: str) -> ServerProcess:
    """Returns a real server by its name: r0, r1 …, or those of shards, left0, left1 …."""
    assert runner.cluster is not None
    return runner.cluster.named[name]


async def kill(runner: Runner, name: Any, fields: Fields) -> None:
    """Ends a real server with a signal, SIGKILL if none is named."""
    await replica_of(runner, name).end(signal.Signals[fields.get("with", "SIGKILL")])


async def kill_later(runner: Runner, name: Any, fields: Fields) -> None:
    """Sends a real server a signal, without waiting for its end."""
    end = replica_of(runner, name).end(signal.Signals[fields["with"]])
    runner.tasks.append(asyncio.ensure_future(end))


async def becomes_leader(runner: Runner, name: Any, _: Fields) -> None:
    """Waits until a real server leads."""
    await replica_of(runner, name).wait_for_log("server_ready")


async def restart(runner: Runner, name: Any, _: Fields) -> None:
    """Starts a real server that has ended."""
    await replica_of(runner, name).start()


STEPS: dict[str, Step] = {
    "stream": stream,
    "accept": accept,
    "write": write,
    "lease": lease,
    "reports": reports,
    "read": read,
    "count_reports": count_reports,
    "reports_and_slots": reports_and_slots,
    "lease_of": lease_of,
    "many_leases": many_leases,
    "large_leases": large_leases,
    "beat": beat,
    "received": received,
    "half_closed": half_closed,
    "over": over,
    "still_open": still_open,
    "end": end,
    "refuse": refuse,
    "delays": delays,
    "streams": streams,
    "call": call,
    "refuse_calls": refuse_calls,
    "answer": answer,
    "submits": submits,
    "submit_many_outcomes": submit_many_outcomes,
    "wait_error": wait_error,
    "result_of": result_of,
    "calls": calls,
    "stop_peer": stop_peer,
    "start_peer": start_peer,
    "go_away": go_away,
    "proxy": proxy,
    "connections": connections,
    "kill": kill,
    "kill_later": kill_later,
    "becomes_leader": becomes_leader,
    "restart": restart,
}

"""The steps for journals and feeds, at a scripted server."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cronoq_server._proto import task_pb2

from .runner import Runner, Step
from .scripted_server import make_lease
from .steps_participant import ask, check, worker
from .steps_server import lease, reports, stream
from .wire import plain

Fields = Mapping[str, Any]

FEEDS_BYTES_MAX = 257 * 1024  # The entries and their framing.


async def script_worker(runner: Runner, accept: Any, fields: Fields) -> None:
    """Starts a worker that waits for scripts, and accepts it as stream `s` of peer `a`."""
    await worker(runner, {"slots": 2, **fields}, {"handlers": {"work": {"act": "block"}}})
    await stream(runner, "a", {"accept": {"protocol_version": 5, **accept}})


async def script(runner: Runner, number: Any, fields: Fields) -> None:
    """Sends a `lease` that makes these `calls`, serves its `journal`, and reads its `reports`."""
    journal = fields.get("journal", ())
    given = make_lease({"lease": number, "journal": len(journal), **fields.get("lease", {})})
    behaviour = {"act": "script", **{k: fields[k] for k in ("calls", "cleanup") if k in fields}}
    if fields.get("wrapped"):
        behaviour = {"act": "wrapped", "does": behaviour}
    command = {"task_id": str(given["task_id"]), "behaviour": behaviour}
    await ask(runner, "finish_attempt", {"with": command})
    await lease(runner, "s", {"leases": [given]})
    if journal:
        for _ in range(fields.get("unavailable", 0)):
            (await runner.peers["a"].next_call("GetJournal")).end({"code": "UNAVAILABLE"})
        exchange = await runner.peers["a"].next_call("GetJournal")
        check({"lease": number}, await exchange.next())
        for entry in journal:
            defaults = {"content_type": "application/json"} if "content" in entry else {}
            await exchange.write(
                {"entries": [{"kind": "step", "state": "done", **defaults, **entry}]}
            )
        exchange.end({})
    if "reports" in fields:
        await reports(runner, "s", {"expect": fields["reports"]})


async def barrier(runner: Runner, number: Any, _: Fields) -> None:
    """Runs an empty script as this lease, which shows that the worker has read all before it."""
    await script(runner, number, {"calls": [], "reports": [{"complete": {"lease": number}}]})


async def feeds(runner: Runner, name: Any, fields: Fields) -> None:
    """Reads Feeds up to a `report`, or up to a `count` of entries; compares `log` and `live`.

    Entries have their `number` and their block's fields. `confirm` names the receipt's fields.
    """
    exchange = runner.exchanges[name]
    found: dict[str, dict[int, Any]] = {"log": {}, "live": {}}
    while "count" not in fields or sum(map(len, found.values())) < fields["count"]:
        message = await exchange.next()
        if "feeds" not in message:
            check({"reports": {"reports": [fields.get("report")]}}, message)
            await exchange.write({"receipt": {"reports": message["reports"]["number"]}})
            break
        for block in message["feeds"]["blocks"]:
            entries = task_pb2.FeedEntries.FromString(block.pop("entries")).entries
            check(len(entries), block["count"])
            feed = found[block["feed"]]
            for number, entry in enumerate(entries, block["first"]):
                feed[number] = {**block, **plain(entry), "number": number}
            check(sorted(feed), list(feed))
        confirmed = fields.get("confirm", ("feeds", "feeds_read"))
        await exchange.write({"receipt": dict.fromkeys(confirmed, message["feeds"]["number"])})
    check({"at_most": FEEDS_BYTES_MAX}, max(exchange.sizes))
    for kind, feed in found.items():
        check(fields.get(kind, []), list(feed.values()))


STEPS: dict[str, Step] = {
    "script_worker": script_worker,
    "script": script,
    "barrier": barrier,
    "feeds": feeds,
}

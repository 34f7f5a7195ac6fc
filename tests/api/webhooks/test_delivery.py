"""What a pool's webhook receives, and what its responses do to the tasks."""

from __future__ import annotations

import asyncio
import base64
import gzip
import re
import socket
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest
import trustme

from cronoq_server.api.messages.read import RESERVED_BYTES
from tests.api.webhooks.receiver import PATH, SECRET, Receiver, receiving, secret_of
from tests.api.webhooks.servers import eventually, pool, served

SMALL = "[limits]\nmax_message_bytes = 262144\n"
OUTPUT_MAX = 262144 - RESERVED_BYTES
TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


@pytest.fixture
async def receiver() -> AsyncIterator[Receiver]:
    """A web application that verifies signatures."""
    async with receiving() as running:
        yield running


async def test_an_attempt_is_posted_and_the_response_is_its_output(receiver: Receiver) -> None:
    """Each secret signs, and the list of workers shows the host without the path."""
    secrets = f"{secret_of('second')} {SECRET}"
    async with served(pool(receiver.url, secret=secrets)) as server:
        task_id = await server.submit(
            key="order-7",
            tenant="acme",
            tags={"shop": "Zürich"},
            payload={"order": 7},
            trace_context={"traceparent": TRACE, "tracestate": "é"},
        )
        delivery = await receiver.next()
        assert delivery.task == {
            "id": task_id,
            "kind": "ship",
            "pool": "default",
            "attempt": 1,
            "key": "order-7",
            "tenant": "acme",
            "tags": {"shop": "Zürich"},
            "content_type": "application/json",
            "payload": {"order": 7},
            "parents": [],
        }
        assert delivery.is_signed_by(secret_of("second"))
        assert not delivery.is_signed_by(secret_of("third"))
        assert delivery.headers["traceparent"] == TRACE
        assert "tracestate" not in delivery.headers
        (worker,) = await server.workers()
        shown = worker["name"], worker["sdk"], worker["slots"], worker["busy"]
        assert shown == (receiver.origin, "webhook", 10, 1)
        delivery.answer(201, b'{"parcel": 1}', content_type="application/json")
        assert (await server.get(f"tasks/{task_id}/wait"))["output"] == {"parcel": 1}
        metrics = (await server.web.get("/metrics")).text
        assert 'cronoq_webhook_requests_total{pool="default",result="succeeded"} 1.0' in metrics
        assert 'cronoq_webhook_up{pool="default"} 1.0' in metrics
        _, scoped = await server.edge.server.metrics.render(pools=frozenset({"another"}))
        assert b'pool="default"' not in scoped


async def test_retries_keep_the_id_and_follow_retry_after(receiver: Receiver) -> None:
    """The last failure ends the task, with the status as its code."""
    async with served(pool(receiver.url)) as server:
        task_id = await server.submit()
        for attempt, (status, wait_s, headers) in enumerate(
            [(429, 7, {"retry_after": "7"}), (500, 1, {})], 1
        ):
            (await receiver.next()).answer(status, b"", **headers)
            task = await server.reaches(task_id, "retrying", attempt)
            assert int(task["next_run_unix_ns"]) - server.clock.now().wall == wait_s * 10**9
            await server.clock.advance(seconds=wait_s)
        (await receiver.next()).answer(408)
        task = await server.reaches(task_id, "dead_lettered")
        assert task["failure"]["code"] == "http_408"
        assert [one.task["attempt"] for one in receiver.deliveries] == [1, 2, 3]
        assert len({one.headers["webhook-id"] for one in receiver.deliveries}) == 1


async def test_too_early_is_retried(receiver: Receiver) -> None:
    """425 asks for the same request later (RFC 8470)."""
    async with served(pool(receiver.url)) as server:
        task_id = await server.submit()
        (await receiver.next()).answer(425)
        await server.reaches(task_id, "retrying")


async def test_retry_after_does_not_shorten_the_backoff(receiver: Receiver) -> None:
    """Otherwise an endpoint could use up all attempts within seconds."""
    async with served(pool(receiver.url)) as server:
        task_id = await server.submit(retry={"initial_backoff_s": 40, "jitter": False})
        (await receiver.next()).answer(429, retry_after="0")
        task = await server.reaches(task_id, "retrying")
        assert int(task["next_run_unix_ns"]) - server.clock.now().wall == 40 * 10**9


async def test_other_responses_fail_the_task_without_revealing_the_url(receiver: Receiver) -> None:
    """A redirect is not followed, and an error page that repeats the path is redacted."""
    async with served(pool(receiver.url)) as server:
        moved = await server.submit()
        (await receiver.next()).answer(307, location=f"{receiver.url}/new")
        message = (await server.reaches(moved, "failed"))["message"]
        assert message.endswith("307 Temporary Redirect, and redirects are not followed")
        missing = await server.submit()
        (await receiver.next()).answer(404, f"Cannot POST {PATH}\0".encode())
        message = (await server.reaches(missing, "failed"))["message"]
        assert message == "the endpoint answered HTTP 404 Not Found\nCannot POST [redacted]\ufffd"
        assert len(receiver.deliveries) == 2


async def test_a_child_reports_how_its_parents_ended(receiver: Receiver) -> None:
    """Outputs are included until they add up to the size of the largest one."""
    async with served(SMALL + pool(receiver.url)) as server:
        large = b"x" * (OUTPUT_MAX - 1)
        parents = []
        for key, status, body in (("a", 200, large), ("b", 200, b"xx"), ("c", 422, b"no")):
            parents.append(await server.submit(key=key))
            (await receiver.next()).answer(status, body, content_type="text/plain")
        edges = [{"id": one, "cond": "on_complete"} for one in parents]
        await server.submit(kind="notify", deps=edges)
        first, second, third = (await receiver.next()).task["parents"]
        assert (first["id"], first["kind"], first["key"]) == (parents[0], "ship", "a")
        assert (first["status"], first["output_text"]) == ("succeeded", large.decode())
        assert second["output_omitted"]
        assert "output_text" not in second
        assert (third["status"], third["failure"]) == ("failed", {"code": "http_422"})


async def test_a_parent_that_was_redriven_is_reported_with_its_end(receiver: Receiver) -> None:
    """Its child was released by the first end, and is still delivered."""
    async with served(pool(receiver.url)) as server:
        parent = await server.submit()
        child = await server.submit(deps=[{"id": parent, "cond": "on_complete"}], delay_s=5)
        (await receiver.next()).answer(400)
        await server.reaches(child, "scheduled")
        await server.web.post(f"/v1/tasks/{parent}/redrive", json={})
        await receiver.next()
        await server.clock.advance(seconds=5)
        (outcome,) = (await receiver.next()).task["parents"]
        assert (outcome["id"], outcome["status"], outcome["redriven"]) == (parent, "failed", True)
        assert outcome["failure"] == {"code": "http_400"}


async def test_a_parent_that_is_gone_is_reported_as_unknown(receiver: Receiver) -> None:
    """Its child is delivered, as it would run in any other pool."""
    async with served(pool(receiver.url)) as server:
        gone, kept = await server.submit(), await server.submit()
        for delivery in await receiver.take(2):
            delivery.answer()
        for task_id in (gone, kept):
            await server.reaches(task_id, "succeeded")
        (await server.web.delete(f"/v1/tasks/{gone}")).raise_for_status()
        await server.submit(deps=[{"id": gone}, {"id": kept}])
        delivery = await receiver.next()
        statuses = {one["id"]: one["status"] for one in delivery.task["parents"]}
        assert statuses == {gone: "unknown", kept: "succeeded"}


async def test_a_parent_whose_key_is_gone_is_reported_with_the_id_0(receiver: Receiver) -> None:
    """Its redriven child is delivered all the same."""
    async with served(pool(receiver.url)) as server:
        parent = await server.submit(key="gone")
        child = await server.submit(deps=[{"key": "gone"}])
        (await receiver.next()).answer(400)
        await server.reaches(child, "skipped")
        (await server.web.delete(f"/v1/tasks/{parent}")).raise_for_status()
        (await server.web.post(f"/v1/tasks/{child}/redrive", json={})).raise_for_status()
        (outcome,) = (await receiver.next()).task["parents"]
        assert (outcome["id"], outcome["status"]) == ("0", "unknown")


async def test_parents_are_reported_after_their_retention() -> None:
    """They ended long before the child starts, and memory keeps no ended task."""
    retention = "[store]\nretention_s = 1\nkeep_finished_s = 1\nprune_interval_s = 1\n"
    limits = "[limits]\nkey_retention_s = 1\nfinished_max = 0\n"
    async with receiving() as receiver, served(retention + limits + pool(receiver.url)) as server:
        parent = await server.submit(key="first")
        child = await server.submit(deps=[{"id": parent}], delay_s=10)
        (await receiver.next()).answer(body=b"7", content_type="application/json")
        await server.reaches(child, "scheduled")
        await server.clock.advance(seconds=10)
        (outcome,) = (await receiver.next()).task["parents"]
        assert (outcome["key"], outcome["output"]) == ("first", 7)


@pytest.mark.parametrize(
    "response",
    [
        b"",
        b"SSH-2.0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\ncut",
        b'HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\r\n{"half": ',
        b"x" * 200_000,
    ],
    ids=["nothing", "another protocol", "cut off", "cut off without a length", "endless header"],
)
async def test_a_response_that_is_not_valid_http_is_retried(response: bytes) -> None:
    """Its task uses an attempt and keeps its permits, since the handler may have run."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b'"parents":[]}')
            writer.write(response)

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as listening:
        url = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
        async with served(pool(url) + "[[resources]]\nname = 'db'\npermits = 1") as server:
            task = await server.reaches(await server.submit(resources={"db": 1}), "retrying")
            assert task["message"].startswith("the endpoint sent no complete response")
            assert task["max_attempts"] == 3
            other = await server.submit(resources={"db": 1})
            assert (await server.get(f"tasks/{other}"))["waiting_for"] == ["resource db"]


@pytest.mark.parametrize(
    ("response", "result"),
    [
        (b"HTTP/1.1 200 OK\r\nbad name: 1\r\ncontent-length: 0\r\n\r\n", "failed"),
        (b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{}\r\n", "failed"),
        (b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n9\r\ncut", "disconnected"),
        (b"HTTP/1.1 200 OK\r\ncontent-len", "disconnected"),
        (b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\ncut", "disconnected"),
    ],
)
async def test_invalid_http_is_no_broken_connection(response: bytes, result: str) -> None:
    """An outage excuses those, so the handler would run a hundred times."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b'"parents":[]}')
            writer.write(response)

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as listening:
        url = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
        async with served(pool(url)) as server:
            await server.reaches(await server.submit(), "retrying")
            assert f'result="{result}"}} 1' in (await server.web.get("/metrics")).text


async def test_the_payload_can_be_the_whole_body() -> None:
    """As a chat expects it, which needs no secret; a user in the URL is basic authentication."""
    async with receiving(secret=None) as chat:
        url = chat.url.replace("://", "://bot:p%40ss@")
        async with served(pool(url, "body = 'payload'", secret="")) as server:
            await server.submit(payload_text='{"text":  "hi"}', content_type="application/json")
            delivery = await chat.next()
            assert delivery.body == b'{"text":  "hi"}'
            assert delivery.headers["content-type"] == "application/json"
            assert "webhook-signature" not in delivery.headers
            credentials = base64.b64encode(b"bot:p@ss").decode()
            assert delivery.headers["authorization"] == f"Basic {credentials}"
            assert (await server.workers())[0]["name"] == chat.origin


async def test_responses_are_read_no_further_than_the_limit(receiver: Receiver) -> None:
    """Neither an endless body nor one that expands without end is taken in."""

    async def endless() -> AsyncIterator[bytes]:
        while True:
            yield b"x" * 65536
            await asyncio.sleep(0)

    async with served(SMALL + pool(receiver.url)) as server:
        task_id = await server.submit()
        (await receiver.next()).stream(endless())
        assert "too large" in (await server.reaches(task_id, "failed"))["message"]
        task_id = await server.submit()
        (await receiver.next()).stream(endless(), 500)
        assert len((await server.reaches(task_id, "retrying"))["message"]) < 600
        for size, status in ((OUTPUT_MAX, "succeeded"), (OUTPUT_MAX + 1, "failed")):
            task_id = await server.submit()
            (await receiver.next()).answer(200, gzip.compress(b"x" * size), content_encoding="gzip")
            await server.reaches(task_id, status)


async def test_a_response_that_stalls_times_out_and_holds_its_sequence(receiver: Receiver) -> None:
    """Heartbeats keep the lease until then. The handler may still run, so the next task waits."""

    async def stalling() -> AsyncIterator[bytes]:
        yield b"x"
        await asyncio.Event().wait()

    async with served(pool(receiver.url, "timeout_s = 45")) as server:
        first = await server.submit(sequence="s", retry={"max_attempts": 1})
        second = await server.submit(sequence="s")
        (await receiver.next()).stream(stalling())
        await server.clock.advance(seconds=45)
        task = await server.reaches(first, "dead_lettered")
        assert task["message"] == "the endpoint sent no complete response within 45 s"
        await server.clock.advance(seconds=29)
        assert (await server.get(f"tasks/{second}"))["attempt"] == 0
        await server.clock.advance(seconds=1)
        assert (await receiver.next()).task["id"] == second


async def test_an_error_counts_although_its_body_stalls(receiver: Receiver, monkeypatch) -> None:
    """A 400 is not retried as a timeout would be."""
    has_head = asyncio.Event()

    async def read(*_):
        has_head.set()
        await asyncio.Event().wait()

    monkeypatch.setattr("cronoq_server.api.webhooks.endpoint._read", read)
    async with served(pool(receiver.url, "timeout_s = 45")) as server:
        task_id = await server.submit()
        (await receiver.next()).answer(400)
        await has_head.wait()
        await server.clock.advance(seconds=45)
        assert "HTTP 400" in (await server.reaches(task_id, "failed"))["message"]


@pytest.mark.parametrize(("status", "took_s"), [(504, 0), (524, 0), (502, 1), (503, 1)])
async def test_a_gateway_timeout_holds_the_permits(receiver: Receiver, status, took_s) -> None:
    """The handler behind the gateway may still run."""
    async with served(pool(receiver.url) + "[[resources]]\nname = 'db'\npermits = 1") as server:
        task_id = await server.submit(resources={"db": 1})
        delivery = await receiver.next()
        await server.clock.advance(seconds=took_s)
        delivery.answer(status)
        await server.reaches(task_id, "retrying")
        await server.clock.advance(seconds=29)
        assert (await server.get(f"tasks/{task_id}"))["waiting_for"] == ["resource db"]
        await server.clock.advance(seconds=1)
        assert (await receiver.next()).task["attempt"] == 2


async def test_a_lost_response_holds_the_sequence_for_the_whole_timeout(receiver: Receiver) -> None:
    """The handler may run for that long, which is more than the lease TTL."""
    async with served(pool(receiver.url, "timeout_s = 100")) as server:
        first = await server.submit(sequence="s", retry={"max_attempts": 1})
        second = await server.submit(sequence="s")
        delivery = await receiver.next()
        server.reload(pool(receiver.url, "timeout_s = 5"))  # applies only to later requests
        delivery.answer(504)
        counted = re.compile(r'result="timed_out".* 1\.0')
        await eventually(lambda: server.web.get("/metrics"), lambda got: counted.search(got.text))
        await server.clock.advance(seconds=70)
        await server.reaches(first, "dead_lettered")
        await server.clock.advance(seconds=29)
        assert (await server.get(f"tasks/{second}"))["attempt"] == 0
        await server.clock.advance(seconds=1)
        assert (await receiver.next()).task["id"] == second


async def test_a_cancelled_task_keeps_its_slot_until_the_response(receiver: Receiver) -> None:
    """So the endpoint never runs more than `concurrency` handlers."""
    async with served(pool(receiver.url, "concurrency = 1")) as server:
        first, second = await server.submit(), await server.submit()
        delivery = await receiver.next()
        await server.web.post(f"/v1/tasks/{first}/cancel")
        assert (await server.get(f"tasks/{second}"))["status"] == "ready"
        delivery.answer()
        assert (await receiver.next()).task["id"] == second
        await server.reaches(first, "cancelled")


async def test_a_reload_changes_secrets_and_the_url_and_removes_it(receiver: Receiver) -> None:
    """Requests that are under way still count."""
    new = secret_of("second")
    async with receiving(new) as other, served(pool(receiver.url)) as server:
        first = await server.submit()
        slow = await receiver.next()
        receiver.secret = new
        assert server.reload(pool(f"{receiver.origin}/v2", "concurrency = 2", secret=new)) == ()
        await server.submit()
        delivery = await receiver.next()
        assert (delivery.target, delivery.is_signed_by(SECRET)) == ("/v2", False)
        delivery.answer()
        assert [worker["slots"] for worker in await server.workers()] == [2]

        server.reload(pool(other.url, secret=new) + pool(other.url, secret=new, name="added"))
        for name in ("default", "added"):
            await server.submit(pool=name)
            delivery = await other.next()
            assert delivery.task["pool"] == name
            delivery.answer()
        slow.answer()
        await server.reaches(first, "succeeded", 1)
        await server.workers(lambda found: [one["name"] for one in found] == [other.origin] * 2)

        server.reload("[[pools]]\nname = 'default'\n[[pools]]\nname = 'added'\n")
        await server.workers(lambda found: not found)


async def test_a_pool_that_leaves_the_file_loses_its_webhook_at_once(receiver: Receiver) -> None:
    """The pool itself stays until a restart, and its tasks wait."""
    kept = "[[pools]]\nname = 'kept'\n"
    async with served(pool(receiver.url) + kept) as server:
        await server.workers()
        assert server.reload(kept) == ("pools",)
        task_id = await server.submit(pool="default")
        assert (await server.get(f"tasks/{task_id}"))["status"] == "ready"
        await server.workers(lambda found: not found)
        assert server.reload(pool(receiver.url) + kept) == ()
        assert (await receiver.next()).task["id"] == task_id


async def test_a_certificate_must_be_of_a_trusted_ca(tmp_path: Path) -> None:
    """A reload that names the CA ends the outage at once."""
    ca = trustme.CA()
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    ca.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "cert.pem")
    async with (
        receiving(ssl_certfile=tmp_path / "cert.pem") as receiver,
        served(pool(receiver.url)) as server,
    ):
        task_id = await server.submit()
        task = await server.reaches(task_id, "retrying")
        assert "its certificate is not trusted" in task["message"]
        server.reload(pool(receiver.url, f"ca = '{tmp_path / 'ca.pem'}'"))
        assert not (await server.workers())[0].get("outage")
        await server.clock.advance(seconds=1)
        (await receiver.next()).answer()
        await server.reaches(task_id, "succeeded")


async def test_an_absolute_host_name_matches_its_certificate(tmp_path: Path, monkeypatch) -> None:
    """A last dot spares the search domains, as in Kubernetes."""
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *a, **k: resolve("127.0.0.1", *a, **k))
    ca = trustme.CA()
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    ca.issue_cert("shop.test").private_key_and_cert_chain_pem.write_to_path(tmp_path / "cert.pem")
    async with receiving(ssl_certfile=tmp_path / "cert.pem") as receiver:
        url = receiver.url.replace("127.0.0.1", "shop.test.")
        async with served(pool(url, f"ca = '{tmp_path / 'ca.pem'}'")) as server:
            task_id = await server.submit()
            (await receiver.next()).answer()
            await server.reaches(task_id, "succeeded")


async def test_requests_go_through_the_proxy(receiver: Receiver) -> None:
    """A second receiver plays the proxy, and keeps the request."""
    async with (
        receiving() as proxy,
        served(pool(receiver.url, f"proxy = '{proxy.origin}'")) as server,
    ):
        await server.submit()
        assert receiver.origin.endswith((await proxy.next()).headers["host"])


async def test_only_the_last_attempt_gets_a_new_connection(receiver: Receiver, monkeypatch) -> None:
    """An endpoint that closes an idle connection must not dead-letter a task."""
    monkeypatch.setattr("cronoq_server.api.webhooks.endpoint.KEEPALIVE_S", 600)
    async with served(pool(receiver.url)) as server:
        task_id = await server.submit()
        for attempt in 1, 2:
            (await receiver.next()).answer(500)
            await server.reaches(task_id, "retrying", attempt)
            await server.clock.advance(seconds=1)
        (await receiver.next()).answer()
        await server.reaches(task_id, "succeeded")
    first, second, last = (one.peer for one in receiver.deliveries)
    assert first == second != last


async def test_a_slow_503_repeats_no_task_that_allows_one_attempt(receiver: Receiver) -> None:
    """From the fifth on they count as an outage, but each handler may have run."""
    async with served(pool(receiver.url)) as server:
        ids = [await server.submit(retry={"max_attempts": 1}) for _ in range(6)]
        deliveries = await receiver.take(6)
        await server.clock.advance(seconds=1)
        for delivery in deliveries:
            delivery.answer(503)
        for task_id in ids:
            await server.reaches(task_id, "dead_lettered")


@pytest.mark.parametrize(("took_s", "headers"), [(0, {}), (5, {"retry_after": "1"})])
async def test_a_refusal_holds_no_sequence(receiver: Receiver, took_s, headers) -> None:
    """It is quick, or says when to try again."""
    async with served(pool(receiver.url)) as server:
        await server.submit(sequence="s", retry={"max_attempts": 1})
        second = await server.submit(sequence="s")
        delivery = await receiver.next()
        await server.clock.advance(seconds=took_s)
        delivery.answer(503, **headers)
        assert (await receiver.next()).task["id"] == second

"""The exception hierarchy matches the error reasons of the protocol."""

from __future__ import annotations

import asyncio
import pickle
from contextlib import ExitStack, closing, suppress
from copy import deepcopy
from typing import Any

import grpc
import pytest
from scripted_server import make_status

from cronoq import Client, ErrorReason, Snooze, TaskStatus, Worker, errors
from cronoq._proto import errors_pb2
from cronoq._tracebacks import error_message
from cronoq.errors import CronoqError, UnavailableError, error_for
from cronoq.transport._status import call_error, read_error_info, status_error


def _tree() -> list[type[CronoqError]]:
    found, waiting = [], [CronoqError]
    while waiting:
        kind = waiting.pop()
        found.append(kind)
        waiting.extend(kind.__subclasses__())
    return [kind for kind in found if not kind.__module__.startswith("cronoq_server")]


def test_reasons_are_those_of_the_contract() -> None:
    """None is missing, none is invented."""
    contract = {
        name.removeprefix("ERROR_REASON_").lower()
        for name in errors_pb2.ErrorReason.keys()  # noqa: SIM118 - no dict
        if not name.endswith("UNSPECIFIED")
    }
    assert contract == {reason.value for reason in ErrorReason}


@pytest.mark.parametrize("reason", ErrorReason, ids=lambda reason: reason.value)
def test_every_reason_has_a_class_of_its_own(reason: ErrorReason) -> None:
    """So that a program can catch it by name."""
    error = error_for("UNKNOWN", "text", reason=reason)
    assert error.reason is reason
    kinds = [k for k in _tree() if k.__dict__.get("default_reason") is reason]
    assert [type(error)] == kinds


def test_every_class_is_exported_and_every_family_is_in_the_drawing() -> None:
    """Under the public module's name, which tracebacks and pickles carry."""
    for kind in _tree():
        assert kind.__name__ in errors.__all__
        assert (kind.__module__, getattr(errors, kind.__name__)) == ("cronoq.errors", kind)
    for family in set(CronoqError.__subclasses__()) & set(_tree()):
        assert family.__name__ in (errors.__doc__ or "")


@pytest.mark.parametrize("code", grpc.StatusCode, ids=lambda code: code.name)
def test_every_code_without_reason_becomes_an_error(code: grpc.StatusCode) -> None:
    """Old servers give no reasons."""
    error = error_for(code.name, "text")
    assert isinstance(error, CronoqError)
    assert error.message == "text" or code is grpc.StatusCode.UNIMPLEMENTED


def test_the_docstring_is_the_default_message() -> None:
    """An error always says something."""
    assert str(errors.PoolUnknownError()) == "No such pool."


def test_only_some_reasons_say_that_nothing_was_executed() -> None:
    """Only then is a repetition safe for any call."""
    reported = {r for r in ErrorReason if error_for("UNAVAILABLE", "", reason=r).executed is False}
    assert reported == {ErrorReason.NOT_LEADER, ErrorReason.STOPPING}


def test_reasons_are_read_from_status_details() -> None:
    """As servers pack them."""
    status = make_status(grpc.StatusCode.UNAVAILABLE, "no", "not_leader")
    assert read_error_info(status.SerializeToString()) == (ErrorReason.NOT_LEADER, {})
    assert isinstance(status_error(status), errors.NotLeaderError)


def test_details_that_cannot_be_read_are_passed_over() -> None:
    """The status code still determines the class."""
    assert read_error_info(b"\xff\xff") == (None, {})
    status = make_status(grpc.StatusCode.UNAVAILABLE, "no", "of_a_later_version")
    error = status_error(status)
    assert type(error) is UnavailableError
    assert error.reason is None


def test_timeouts_are_timeouts_to_python_too() -> None:
    """`except TimeoutError` catches them."""
    assert issubclass(errors.WaitTimeoutError, TimeoutError)


def test_a_server_that_lacks_a_call_is_said_to_be_too_old() -> None:
    """GRPC answers for it, without a reason."""
    error = error_for("UNIMPLEMENTED", "Method not found!")
    assert str(error) == "this server is too old for this call; upgrade it (Method not found!)"
    assert str(error_for("UNIMPLEMENTED", "no feeds", reason=ErrorReason.UNSUPPORTED)) == "no feeds"


_DATA, _HEADERS, _RESET, _SETTINGS = 0, 1, 3, 4
_END_STREAM, _END_HEADERS = 1, 4


def _frame(kind: int, flags: int = 0, content: bytes = b"", stream: int = 1) -> bytes:
    return len(content).to_bytes(3, "big") + bytes([kind, flags, 0, 0, 0, stream]) + content


def _head(status: bytes, flags: int = 0) -> bytes:
    return _headers([(b":status", status), (b"content-type", b"application/grpc")], flags)


def _headers(fields: list[tuple[bytes, bytes]], flags: int = 0, stream: int = 1) -> bytes:
    literals = (b"\0%c%b%c%b" % (len(name), name, len(value), value) for name, value in fields)
    return _frame(_HEADERS, _END_HEADERS | flags, b"".join(literals), stream)


_PROXY_ANSWERS = {
    "reset": (_frame(_RESET, 0, b"\0\0\0\2"), UnavailableError),
    "enhance your calm": (_frame(_RESET, 0, b"\0\0\0\x0b"), UnavailableError),
    "inadequate security": (_frame(_RESET, 0, b"\0\0\0\x0c"), UnavailableError),
    "reset after headers": (_head(b"200") + _frame(_RESET, 0, bytes(4)), UnavailableError),
    "no trailers": (_head(b"200") + _frame(_DATA, _END_STREAM), UnavailableError),
    "bad gateway": (_head(b"502") + _frame(_DATA, _END_STREAM, b"<html>"), UnavailableError),
    "origin is down": (_head(b"521", _END_STREAM), UnavailableError),
    "request timeout": (_head(b"408", _END_STREAM), UnavailableError),
    "bad request": (_head(b"400", _END_STREAM), errors.InternalError),
    "too large": (_head(b"413", _END_STREAM), errors.InternalError),
}


@pytest.mark.parametrize("name", _PROXY_ANSWERS)
async def test_only_a_cut_answer_is_unavailable(name: str) -> None:
    """Pins gRPC's texts: a proxy's permanent refusals have the same codes, and no metadata."""
    answer, expected = _PROXY_ANSWERS[name]
    peers: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
    async with await asyncio.start_server(lambda *peer: peers.put(peer), "127.0.0.1", 0) as proxy:
        with grpc.insecure_channel(f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}") as channel:
            call: Any = channel.unary_unary("/any/Call").future(b"request", timeout=30)
            reader, writer = await peers.get()
            with closing(writer):
                writer.write(_frame(_SETTINGS, stream=0))
                await reader.readuntil(b"request")
                writer.write(answer)
                error = call_error(await asyncio.to_thread(call.exception))
    assert (type(error), error.executed) == (expected, None), error


@pytest.mark.parametrize("who", ["client", "worker"])
async def test_a_proxy_s_404_is_tried_again_but_unimplemented_is_not(who: str) -> None:
    """Pins gRPC's text. A retry is repeated only if nothing was executed."""
    answers = [
        [(b":status", b"404"), (b"content-type", b"text/plain")],
        [(b":status", b"404")],
        [(b":status", b"200"), (b"content-type", b"application/grpc"), (b"grpc-status", b"12")],
    ]
    writers = ExitStack()  # An error that is kept holds its connection open.

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.enter_context(closing(writer))
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            await reader.readexactly(24)  # The preface.
            writer.write(_frame(_SETTINGS, stream=0))
            while head := await reader.readexactly(9):
                content = await reader.readexactly(int.from_bytes(head[:3], "big"))
                if head[3] == _DATA and len(content) > 5:  # Health checks are empty.
                    writer.write(_headers(answers.pop(0), _END_STREAM, stream=head[8]))

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as proxy:
        endpoint = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        worker = Worker(endpoint=endpoint)
        worker.handler("job")(lambda _attempt: None)
        async with Client(endpoint) as client:
            with writers, pytest.raises(CronoqError, match="too old"):
                await (client.retry(1) if who == "client" else worker.run())
    assert not answers


async def test_an_ok_without_a_message_is_a_cut_answer() -> None:
    """The gRPC library returns None for it instead of failing the call."""

    async def retry(_request: bytes, _context: Any) -> None:
        pass

    handlers: Any = {"Retry": grpc.unary_stream_rpc_method_handler(retry)}
    proxy = grpc.aio.server(
        handlers=[grpc.method_handlers_generic_handler("cronoq.v1.Tasks", handlers)]
    )
    port = proxy.add_insecure_port("127.0.0.1:0")
    await proxy.start()
    try:
        async with Client(f"127.0.0.1:{port}") as client:
            with pytest.raises(UnavailableError) as caught:
                await client.retry(1)
    finally:
        await proxy.stop(None)
    assert caught.value.executed is None


def test_a_syntax_error_s_summary_has_its_text() -> None:
    """Python formats its position and source line first."""
    error = SyntaxError("never closed", ("rules", 1, 1, "{a: 1"))
    assert error_message(error).startswith("builtins.SyntaxError: never closed\n\n")


class _Throttled(Snooze):
    def __init__(self, reason: str) -> None:
        super().__init__(5, reason)


def test_a_snooze_with_its_own_constructor_can_be_pickled() -> None:
    """An exception that cannot be unpickled breaks a whole process pool."""
    copy = pickle.loads(pickle.dumps(_Throttled("429")))
    assert (type(copy), copy.args, copy.retry_after_s) == (_Throttled, ("429",), 5)


def test_a_copy_of_an_error_that_is_also_an_os_error_keeps_its_text() -> None:
    """`OSError.__new__` leaves the arguments to the constructor, which a copy skips."""

    class LateError(Snooze, TimeoutError):
        pass

    class DownError(errors.TaskFailedError, ConnectionError):
        pass

    for error in (LateError(5, "late"), DownError(1, TaskStatus.FAILED, "down")):
        assert str(deepcopy(error)) == str(error) != ""

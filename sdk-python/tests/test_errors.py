"""The exception hierarchy matches the error reasons of the protocol."""

from __future__ import annotations

import grpc
import pytest
from scripted_server import make_status

from cronoq import ErrorReason, errors
from cronoq._proto import errors_pb2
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


def test_a_stream_that_ends_without_a_status_is_unavailable() -> None:
    """A wait behind a proxy must outlast the error pages that it gets during a restart."""
    for text, expected in [
        ("Stream removed (Data frame with END_STREAM flag received)", errors.UnavailableError),
        ("Unexpected exception", errors.InternalError),
    ]:
        empty = grpc.aio.Metadata()
        error = call_error(grpc.aio.AioRpcError(grpc.StatusCode.UNKNOWN, empty, empty, text))
        assert (type(error), error.executed) == (expected, None)

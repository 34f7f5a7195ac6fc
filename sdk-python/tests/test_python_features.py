"""What Python 3.15 lets programs do: frozen dictionaries and lazy imports."""

import contextlib
import os
import subprocess
import sys
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from cronoq import JsonCodec, MsgpackCodec, Worker
from cronoq._codec.hints import return_type

WITH_SECONDS = datetime(1960, 1, 1, tzinfo=ZoneInfo("Africa/Monrovia"))


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "msgpack"])
@pytest.mark.parametrize(
    "items",
    [{"a": b"hello"}, {"a": b"hi!", "b": "aGkh"}, {"a": WITH_SECONDS}, {WITH_SECONDS: 1}],
    ids=["bytes", "bytes beside text", "time", "time as key"],
)
def test_a_frozendict_is_sent_like_a_dict(codec, items):
    """With the same marks in its content type."""
    assert codec.encode([frozendict(items)]) == codec.encode([items])


def test_a_frozendict_hint_reads_the_forms_of_other_languages():
    """Such as a Buffer of Node."""
    payload = b'{"a":{"type":"Buffer","data":[1]}}'
    assert JsonCodec().decode(payload, "application/json", frozendict[str, bytes]) == {"a": b"\x01"}


def test_a_return_hint_is_read_beside_a_lazy_import_that_fails():
    """The package may be installed only for type checking."""
    scope = {"__name__": "charging"}
    exec("lazy from not_installed import Conn\ndef charge(c: Conn | None) -> int: ...", scope)
    assert return_type(scope["charge"]) is int


@pytest.mark.parametrize(
    "arguments",
    [
        ("-c", "import cronoq; cronoq.App()"),
        ("-m", "cronoq.cli", "submit", "--help"),
        ("-c", "from cronoq_server.app import Server; Server"),
    ],
    ids=["sdk", "command", "server"],
)
def test_all_imports_may_be_lazy(arguments):
    """Some modules are imported for their side effects."""
    env = os.environ | {"PYTHON_LAZY_IMPORTS": "all"}
    done = subprocess.run([sys.executable, *arguments], env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_an_async_interceptor_is_refused():
    """It would fail every task."""

    @contextlib.asynccontextmanager
    async def session(_attempt):
        yield

    with pytest.raises(TypeError, match="must be synchronous"):
        Worker(interceptors=[session])

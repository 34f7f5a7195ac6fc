"""Secure connections: trust, credentials and the rotation of certificates."""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from scripted_server import PATIENCE_S, Refusal, ScriptedServer, accept_and_end
from scripted_tasks import QUICK, play_get, quick_worker

from cronoq import Client, ClientOptions, TlsOptions, Worker
from cronoq._proto import tasks_pb2
from cronoq.errors import (
    UnavailableError,
)
from cronoq.transport._calls import GET
from cronoq.transport._client_connection import Connection
from cronoq.transport._endpoint import parse_configured

CERTS = Path(__file__).parent / "certs"
TLS = TlsOptions(ca=CERTS / "ca.pem")
MUTUAL = TlsOptions(ca=CERTS / "ca.pem", cert=CERTS / "client.pem", key=CERTS / "client.key")


def _credentials(*, mutual: bool = False) -> grpc.ServerCredentials:
    pair = ((CERTS / "server.key").read_bytes(), (CERTS / "server.pem").read_bytes())
    ca = (CERTS / "ca.pem").read_bytes()
    return grpc.ssl_server_credentials([pair], ca if mutual else None, mutual)


@pytest.fixture
async def secure() -> AsyncIterator[ScriptedServer]:
    """A server with TLS."""
    listening = await ScriptedServer().start(credentials=_credentials())
    yield listening
    await listening.stop()


@pytest.fixture
async def mutual() -> AsyncIterator[ScriptedServer]:
    """A server that asks for a client certificate."""
    listening = await ScriptedServer().start(credentials=_credentials(mutual=True))
    yield listening
    await listening.stop()


async def _get_once(options: ClientOptions, url: str) -> None:
    """One try, which lasts until it has failed or has been answered."""
    connection = Connection(options, parse_configured(url, tls=options.tls is not None))
    try:
        await connection.channel().unary(GET, tasks_pb2.GetRequest(), PATIENCE_S)
    finally:
        connection.close()


async def test_a_client_trusts_the_authority_it_is_given(secure: ScriptedServer) -> None:
    """With the scheme spelled out or implied by the TLS settings."""
    play_get(secure)
    for endpoint in (secure.endpoint, secure.url):
        async with Client(endpoint, tls=TLS) as client:
            assert (await client.get(1)).id == 1


@pytest.mark.parametrize("variable", ["SSL_CERT_FILE", "SSL_CERT_DIR"])
async def test_without_an_authority_the_systems_roots_count(
    secure: ScriptedServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    """Not the bundle that gRPC brings along."""
    play_get(secure)
    root = shutil.copy(CERTS / "ca.pem", tmp_path / "0123abcd.0")
    monkeypatch.delenv("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", raising=False)
    monkeypatch.setenv(variable, str(root if variable == "SSL_CERT_FILE" else tmp_path))
    async with Client(secure.url, deadline=PATIENCE_S) as client:
        assert (await client.get(1)).id == 1


async def test_a_client_does_not_trust_strangers(secure: ScriptedServer) -> None:
    """Without that authority there is no connection."""
    play_get(secure)
    with pytest.raises(UnavailableError):
        await _get_once(ClientOptions(), secure.url)
    assert secure.calls == []


async def test_without_a_connection_nothing_was_executed(secure: ScriptedServer) -> None:
    """Refused by the host, or broken off by TLS; an answer is another matter."""
    with socket.create_server(("127.0.0.1", 0)) as closed:
        port = closed.getsockname()[1]
    for endpoint in (f"http://127.0.0.1:{port}", secure.url):
        connection = Connection(ClientOptions(), parse_configured(endpoint, tls=False))
        with pytest.raises(UnavailableError) as caught:
            await connection.channel().unary(GET, tasks_pb2.GetRequest(), PATIENCE_S)
        assert caught.value.executed is False
        connection.close()


async def test_a_client_certificate_is_shown_where_it_is_asked_for(mutual: ScriptedServer) -> None:
    """And without one there is no answer."""
    play_get(mutual)
    async with Client(mutual.url, tls=MUTUAL) as client:
        assert (await client.get(1)).id == 1
    with pytest.raises(UnavailableError):
        await _get_once(ClientOptions(tls=TLS), mutual.url)


async def test_tls_settings_are_kept_on_a_redirect(
    secure: ScriptedServer, mutual: ScriptedServer
) -> None:
    """Own authority, client certificate and token."""
    metadata = (("cronoq-shard-endpoint", mutual.url),)
    code = grpc.StatusCode.FAILED_PRECONDITION
    secure.refuse_streams(Refusal(code, "elsewhere", metadata=metadata))
    token = "a-token-of-some-length"
    seen = await accept_and_end(mutual, quick_worker(secure.url, tls=MUTUAL, token=token))
    assert seen["authorization"] == f"Bearer {token}"


async def test_a_redirect_from_https_to_http_is_not_followed(
    secure: ScriptedServer, server: ScriptedServer
) -> None:
    """Not even with the option that allows tokens over http."""
    reported: list[tuple[str, str]] = []
    metadata = (("cronoq-shard-endpoint", server.url),)
    code = grpc.StatusCode.FAILED_PRECONDITION
    secure.refuse_streams(Refusal(code, "elsewhere", metadata=metadata))
    worker = quick_worker(
        secure.url,
        tls=TLS,
        insecure_redirect_http=True,
        on_redirect=lambda *redirect: reported.append(redirect),
    )
    await accept_and_end(secure, worker)
    assert reported == [(server.url, f"redirect from https to {server.url}")]


async def test_certificate_files_are_read_again_when_they_change(
    mutual: ScriptedServer, tmp_path: Path
) -> None:
    """A running client follows a rotation, with the next call."""
    play_get(mutual)
    tls = TlsOptions(ca=tmp_path / "ca.pem", cert=tmp_path / "cert.pem", key=tmp_path / "key.pem")
    shutil.copy(CERTS / "ca.pem", tmp_path / "ca.pem")
    shutil.copy(CERTS / "client.pem", tmp_path / "cert.pem")
    (tmp_path / "ca.pem").write_bytes((CERTS / "client.pem").read_bytes())
    shutil.copy(CERTS / "client.key", tmp_path / "key.pem")
    async with Client(mutual.url, tls=tls, backoff=QUICK, deadline=PATIENCE_S) as client:
        with pytest.raises(UnavailableError):
            await client._caller.connection.channel().unary(GET, tasks_pb2.GetRequest(), PATIENCE_S)
        (tmp_path / "ca.pem").write_bytes((CERTS / "ca.pem").read_bytes())
        assert (await client.get(1)).id == 1


@pytest.mark.parametrize(
    ("name", "source"),
    [("client.key", "server.key"), ("client.key", None), ("client.pem", None), ("ca.pem", None)],
)
async def test_a_connection_outlasts_unusable_certificate_files(
    mutual: ScriptedServer, tmp_path: Path, name: str, source: str | None
) -> None:
    """During a rotation a file can be empty, or the key can be that of another certificate."""
    play_get(mutual)
    own = shutil.copytree(CERTS, tmp_path / "certs")
    tls = TlsOptions(ca=own / "ca.pem", cert=own / "client.pem", key=own / "client.key")
    async with Client(mutual.url, tls=tls) as client:
        await client.get(1)
        working = client._caller.connection.channel()
        (own / name).write_bytes((CERTS / source).read_bytes() if source else b"")
        assert client._caller.connection.channel() is working
        shutil.copy(CERTS / name, own)
        assert client._caller.connection.channel() is not working


@pytest.mark.parametrize("name", ["ca.pem", "client.pem"])
async def test_each_cut_of_a_bundle_is_warned_of_once(
    mutual: ScriptedServer, tmp_path: Path, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    """The connection is kept until the second certificate is complete."""
    play_get(mutual)
    own = shutil.copytree(CERTS, tmp_path / "certs")
    tls = TlsOptions(ca=own / "ca.pem", cert=own / "client.pem", key=own / "client.key")
    pem = (own / name).read_bytes()
    async with Client(mutual.url, tls=tls) as client:
        await client.get(1)
        working = client._caller.connection.channel()

        def is_kept_with(tail: bytes) -> bool:
            (own / name).write_bytes(pem + tail)
            os.utime(own / name, (1, 1))  # Writes in one tick of the file system's clock.
            return client._caller.connection.channel() is working

        caplog.clear()
        for cut in (200, 200, 3, 20, -3, -3):
            assert is_kept_with(pem[:cut]), cut
        assert not is_kept_with((pem + b"---\n# A comment").replace(b"\n", b"\r\n"))
        assert sum(name in message for message in caplog.messages) == 4


async def test_a_rotation_to_a_weak_key_is_followed(mutual: ScriptedServer, tmp_path: Path) -> None:
    """By default the `ssl` module refuses keys that gRPC accepts."""
    play_get(mutual)
    own = shutil.copytree(CERTS, tmp_path / "certs")
    tls = TlsOptions(ca=own / "ca.pem", cert=own / "client.pem", key=own / "client.key")
    async with Client(mutual.url, tls=tls) as client:
        await client.get(1)
        first = client._caller.connection.channel()
        shutil.copy(CERTS / "weak.pem", own / "client.pem")
        shutil.copy(CERTS / "weak.key", own / "client.key")
        assert client._caller.connection.channel() is not first


@pytest.mark.parametrize("empty", ["cert", "key"])
async def test_an_empty_certificate_file_is_named(mutual: ScriptedServer, empty: str) -> None:
    """Half a pair would make gRPC abort the process."""
    files = {"cert": MUTUAL.cert, "key": MUTUAL.key, empty: os.devnull}
    with pytest.raises(OSError, match=os.devnull):
        await _get_once(ClientOptions(tls=TlsOptions(**files)), mutual.url)


async def test_a_rotation_closes_the_idle_channels_of_earlier_ones(
    secure: ScriptedServer, tmp_path: Path
) -> None:
    """The latest stays open, since another thread may be about to call on it."""
    play_get(secure)
    ca = shutil.copy(CERTS / "ca.pem", tmp_path)
    async with Client(secure.url, tls=TlsOptions(ca=ca)) as client:
        channels = []
        for modified in range(3):
            os.utime(ca, (modified, modified))
            channels.append(client._caller.connection.channel())
        with pytest.raises(UnavailableError):
            await channels[0].unary(GET, tasks_pb2.GetRequest(), PATIENCE_S)
        await channels[1].unary(GET, tasks_pb2.GetRequest(), PATIENCE_S)


async def test_a_missing_certificate_file_is_named(tmp_path: Path) -> None:
    """When the connection is made, by the call that needs it."""
    tls = TlsOptions(ca=tmp_path / "none.pem")
    async with Client("https://127.0.0.1:1", tls=tls) as client:
        with pytest.raises(FileNotFoundError, match=r"none\.pem"):
            await client.get(1)


@pytest.mark.parametrize("token", ["line\n", "two words", "nul\0", "\u00fcn\u00ef"])
@pytest.mark.parametrize("made", [Client, Worker])
def test_a_token_that_no_metadata_holds_is_a_mistake(made: Any, token: str) -> None:
    """Refused at once, without the token: no call that carries it would ever be made."""
    with pytest.raises(ValueError, match=r"^token: printable ASCII without spaces$"):
        made(token=token)


async def test_certificate_files_that_are_being_replaced_keep_the_connection(
    mutual: ScriptedServer, tmp_path: Path
) -> None:
    """A call between the removal of the old file and the writing of the new one."""
    play_get(mutual)
    for name in ("ca.pem", "client.pem", "client.key"):
        shutil.copy(CERTS / name, tmp_path / name)
    tls = TlsOptions(
        ca=tmp_path / "ca.pem", cert=tmp_path / "client.pem", key=tmp_path / "client.key"
    )
    async with Client(mutual.url, tls=tls, backoff=QUICK, deadline=PATIENCE_S) as client:
        await client.get(1)
        first = client._caller.connection.channel()
        (tmp_path / "client.key").unlink()
        assert (await client.get(1)).id == 1
        shutil.copy(CERTS / "client.key", tmp_path / "client.key")
        os.utime(tmp_path / "client.key", (0, 0))
        assert (await client.get(1)).id == 1
        assert client._caller.connection.channel() is not first


@pytest.mark.parametrize("key", ["-----BEGIN secret", b"-----BEGIN secret"])
def test_pem_contents_are_refused_without_quoting_them(key: Any) -> None:
    """The key would otherwise be logged as the name of a missing file."""
    with pytest.raises(ValueError, match="not their contents") as caught:
        TlsOptions(cert="c.pem", key=key)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("given", [{"cert": "c.pem"}, {"key": "k.pem"}])
def test_a_certificate_without_its_key_is_a_mistake(given: dict[str, str]) -> None:
    """And the other way round."""
    with pytest.raises(ValueError, match="go together"):
        TlsOptions(**given)

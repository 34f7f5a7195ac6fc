"""TLS: client authentication and certificate rotation."""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519

from cronoq import TlsOptions
from cronoq.transport._certificates import CertificateFiles
from cronoq_server import cli, config, dev_certs
from cronoq_server._proto import task_pb2, tasks_pb2, tasks_pb2_grpc
from cronoq_server.api.tls import Certificates
from cronoq_server.sharding.peers import PeerSettings, open_channel
from cronoq_server.sharding.topology import Shard
from tests.api.certificates import Place
from tests.api.conftest import ANY_PORT, Edge, serving

CERTS = "[[auth.certs]]\ndns_name = 'worker.example'\nrole = 'admin'\n"


@pytest.fixture
def place(tmp_path: Path) -> Place:
    """A CA with a server's and a client's certificate."""
    place = Place(tmp_path)
    place.issue("server", ["localhost", "127.0.0.1"], for_server=True)
    place.issue("client", ["other.example", "worker.example"])
    return place


@asynccontextmanager
async def connected(edge: Edge, credentials: grpc.ChannelCredentials) -> AsyncIterator[Edge]:
    """Another client of the same server."""
    async with grpc.aio.secure_channel(str(edge.server.address), credentials) as channel:
        yield Edge(edge.server, channel)


async def code_of(edge: Edge) -> grpc.StatusCode:
    """How a call ends."""
    try:
        await edge.tasks.ListTasks(tasks_pb2.ListTasksRequest())
    except grpc.aio.AioRpcError as error:
        code: grpc.StatusCode = error.code()
        return code
    return grpc.StatusCode.OK


async def test_server_shows_its_certificate(place: Place) -> None:
    """Whoever trusts its CA is served; who trusts another one, or speaks plainly, is not."""
    stranger = Place(place.folder / "stranger")
    async with serving(place.tls(client_ca=False)) as plain:
        async with connected(plain, place.credentials()) as edge:
            assert await code_of(edge) is grpc.StatusCode.OK
        async with connected(plain, place.credentials(ca=stranger.ca)) as edge:
            assert await code_of(edge) is grpc.StatusCode.UNAVAILABLE
        assert await code_of(plain) is grpc.StatusCode.UNAVAILABLE


async def test_a_shard_without_a_ca_trusts_the_system(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Left alone, gRPC would use a bundle of its own."""
    monkeypatch.delenv("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", str(place.ca))
    async with serving(place.tls(client_ca=False)) as plain:
        shard = Shard("peer", 1, frozenset(), endpoint=f"https://{plain.server.address}")
        async with open_channel(shard, PeerSettings()) as channel:
            assert await code_of(Edge(plain.server, channel)) is grpc.StatusCode.OK


async def test_client_needs_a_certificate_of_the_right_authority(place: Place) -> None:
    """No certificate, one of another CA, or one that is out of date: no connection."""
    stranger = Place(place.folder / "stranger")
    stranger.issue("client", ["worker.example"])
    place.issue("late", ["worker.example"], valid_for=-timedelta(hours=1))
    async with serving(place.tls(client_ca=True) + CERTS) as plain:
        async with connected(plain, place.credentials("client")) as edge:
            assert await code_of(edge) is grpc.StatusCode.OK
        for credentials in (
            place.credentials(),
            place.credentials("late"),
            stranger.credentials("client", ca=place.ca),
        ):
            async with connected(plain, credentials) as edge:
                assert await code_of(edge) is grpc.StatusCode.UNAVAILABLE
        assert await code_of(plain) is grpc.StatusCode.UNAVAILABLE


async def test_certificate_without_a_name_that_is_known_is_no_credential(place: Place) -> None:
    """A certificate of the right CA connects; only a DNS name in it says who calls."""
    place.issue("unknown", ["nobody.example"])
    unknown = place.credentials("unknown")
    async with (
        serving(place.tls(client_ca=True) + CERTS) as plain,
        connected(plain, unknown) as edge,
    ):
        assert await code_of(edge) is grpc.StatusCode.UNAUTHENTICATED


async def test_new_certificates_leave_connections_alone(place: Place) -> None:
    """After a reload a stream that stood goes on, and new connections meet the new CA only."""
    text = place.tls(client_ca=True) + CERTS
    fresh = Place(place.folder / "fresh")
    old = place.credentials("client")
    async with serving(text) as plain, connected(plain, old) as edge:
        watch = edge.tasks.Watch(tasks_pb2.WatchRequest(all_transitions=True, bookmarks=True))
        assert await watch.read() is not grpc.aio.EOF
        fresh.issue("server", ["localhost", "127.0.0.1"], for_server=True)
        fresh.issue("client", ["worker.example"])
        read = config.parse(ANY_PORT + fresh.tls(client_ca=True) + CERTS)
        assert plain.server.reload(read) == ()
        async with connected(plain, fresh.credentials("client")) as newcomer:
            task_id = await newcomer.submit()
        event = await watch.read()
        while not event.id:
            event = await watch.read()
        assert event.id == task_id
        assert await edge.status(task_id) == task_pb2.TASK_STATUS_READY
        options = [("grpc.use_local_subchannel_pool", 1)]
        address = str(plain.server.address)
        async with grpc.aio.secure_channel(address, old, options=options) as channel:
            late: Any = tasks_pb2_grpc.TasksStub(channel)
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await late.ListTasks(tasks_pb2.ListTasksRequest())
            assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_certificates_that_do_not_fit_change_nothing(place: Place) -> None:
    """A key of another certificate is refused whole; what was shown before is shown still."""
    tls = config.parse(place.tls(client_ca=False)).server.tls
    certificates = Certificates(tls)
    place.issue("other", ["localhost"], for_server=True)
    key = place.folder / "server-key.pem"
    good = key.read_bytes()
    key.write_bytes((place.folder / "other-key.pem").read_bytes())
    with pytest.raises(config.ConfigError, match="is not the key of the certificate") as caught:
        config.parse(place.tls(client_ca=False))
    assert [problem.path for problem in caught.value.problems] == ["server.tls.key"]
    with pytest.raises(ssl.SSLError):
        certificates.replace(tls)
    key.write_bytes(good)
    certificates.replace(tls)


async def test_tls_is_not_switched_on_or_off_live(place: Place) -> None:
    """Whether ports encrypt, or ask for certificates, waits for a restart, and is said."""
    async with serving(place.tls(client_ca=False)) as plain:
        read = config.parse(ANY_PORT + place.tls(client_ca=True) + CERTS)
        waiting = plain.server.reload(read)
        assert waiting == ("server.tls.client_ca",)
        async with connected(plain, place.credentials()) as edge:
            assert await code_of(edge) is grpc.StatusCode.UNAUTHENTICATED


async def test_http_context_follows_as_well(place: Place) -> None:
    """The context of an HTTP port shows the new certificate to new connections."""
    certificates = Certificates(config.parse(place.tls(client_ca=False)).server.tls)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.readline())
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0, ssl=certificates.http_context())
    port = server.sockets[0].getsockname()[1]
    shown = []
    for _ in range(2):
        context = ssl.create_default_context(cafile=place.ca)
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        shown.append(writer.get_extra_info("ssl_object").getpeercert()["serialNumber"])
        writer.write(b"x\n")
        assert await reader.readline() == b"x\n"
        writer.close()
        place.issue("server", ["127.0.0.1"], for_server=True)
        certificates.replace(config.parse(place.tls(client_ca=False)).server.tls)
    assert len(set(shown)) == 2
    server.close()
    await server.wait_closed()


@pytest.mark.parametrize(
    ("text", "path", "word"),
    [
        ("cert = '{0}/server.pem'", "server.tls.key", "with cert"),
        ("key = '{0}/server-key.pem'", "server.tls.cert", "with key"),
        ("client_ca = '{0}/ca.pem'", "server.tls.cert", "with client_ca"),
        ("cert = '{0}/gone.pem'\nkey = '{0}/server-key.pem'", "server.tls.cert", "can't be read"),
        ("cert = '{0}/text.pem'\nkey = '{0}/server-key.pem'", "server.tls.cert", "no certificate"),
        ("cert = '{0}/server.pem'\nkey = '{0}/text.pem'", "server.tls.key", "no private key"),
        ("cert = '{0}/late.pem'\nkey = '{0}/late-key.pem'", "server.tls.cert", "expired at"),
    ],
)
def test_wrong_files_are_named_before_anything_is_served(
    place: Place, text: str, path: str, word: str
) -> None:
    """What can't be used as a certificate or a key is a mistake of the configuration."""
    place.issue("late", ["localhost"], for_server=True, valid_for=-timedelta(hours=1))
    (place.folder / "text.pem").write_text("tiger")
    with pytest.raises(config.ConfigError) as caught:
        config.parse("[server.tls]\n" + text.format(place.folder))
    (problem,) = caught.value.problems
    assert (problem.path, word in problem.message) == (path, True)
    assert "tiger" not in problem.message


@pytest.mark.parametrize(
    ("names", "is_usable"), [(["late", "ca"], True), (["late"], False), (["late", "new"], True)]
)
def test_a_ca_bundle_may_hold_an_expired_certificate(
    place: Place, names: list[str], is_usable: bool
) -> None:
    """But not alone. It is left out, or gRPC might overlook its renewal."""
    place.issue("late", ["old.example"])
    (place.folder / "late.pem").rename(place.folder / "new.pem")
    place.issue("late", ["old.example"], valid_for=-timedelta(hours=1))
    bundle = place.folder / "bundle.pem"
    bundle.write_bytes(b"".join((place.folder / f"{name}.pem").read_bytes() for name in names))
    problems = config.tls_file_problems("server.tls", config.TlsConfig(client_ca=str(bundle)))
    assert (not problems) is is_usable
    assert config.read_cas(str(bundle)) == config.read_pem(str(place.folder / f"{names[-1]}.pem"))


async def test_development_certificates_work(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """What `dev-certs` makes and says is enough for a server and a client."""
    folder = tmp_path / "certs"
    assert cli.main(["dev-certs", str(folder)]) == cli.OK
    reported = capsys.readouterr().out
    assert (folder / "client-key.pem").stat().st_mode & 0o077 == 0
    text = reported[reported.index("[server.tls]") :]
    roots = (folder / "ca.pem").read_bytes()
    pair = [(folder / f"client{part}.pem").read_bytes() for part in ("-key", "")]
    credentials = grpc.ssl_channel_credentials(roots, *pair)
    async with serving(text) as plain, connected(plain, credentials) as edge:
        assert await code_of(edge) is grpc.StatusCode.OK
    assert cli.main(["dev-certs", str(folder)]) == cli.FAILED
    assert "already exists" in capsys.readouterr().err
    with pytest.raises(FileExistsError):
        dev_certs.make(folder, [])


@pytest.mark.parametrize(
    ("newline", "encoding"),
    [("\r\n", "utf-8-sig"), ("\n", "utf-16"), ("", "ascii"), (" ", "ascii"), ("\\n", "ascii")],
)
async def test_reformatted_pem_files_are_served(place: Place, newline: str, encoding: str) -> None:
    """Byte order marks and lost line breaks make no difference."""
    credentials = place.credentials("client")
    for file in place.folder.glob("*.pem"):
        file.write_bytes(file.read_text().replace("\n", newline).encode(encoding))
    async with (
        serving(place.tls(client_ca=True) + CERTS) as plain,
        connected(plain, credentials) as edge,
    ):
        assert await code_of(edge) is grpc.StatusCode.OK


async def test_renewed_files_are_loaded_without_a_signal(place, monkeypatch, caplog) -> None:
    """Half a renewal is reported once and changes nothing; the whole one is served."""
    monkeypatch.setattr("cronoq_server.api.tls.POLL_S", 0.001)
    caplog.set_level(logging.INFO, "cronoq_server.api.tls")
    records: asyncio.Queue[logging.LogRecord] = asyncio.Queue()
    monkeypatch.setattr(logging.getLogger("cronoq_server.api.tls"), "handle", records.put_nowait)
    fresh = Place(place.folder / "fresh")
    fresh.issue("server", ["127.0.0.1"], for_server=True, valid_for=timedelta(hours=3))
    async with serving(place.tls(client_ca=False)) as plain:
        expiry = plain.server.certificates.expires_at
        for name, action, authority in (
            ("server.pem", "certificate_refused", place),
            ("server-key.pem", "certificate_reloaded", fresh),
        ):
            (fresh.folder / name).replace(place.folder / name)
            assert (await records.get()).action == action
            async with connected(plain, authority.credentials()) as edge:
                assert await code_of(edge) is grpc.StatusCode.OK
        assert plain.server.certificates.expires_at != expiry


def client_context(place: Place) -> ssl.SSLContext:
    """An HTTP client with a certificate, which accepts any server."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(place.folder / "client.pem", place.folder / "client-key.pem")
    return context


def handshake(
    certificates: Certificates, context: ssl.SSLContext, session: ssl.SSLSession | None = None
) -> ssl.SSLObject:
    """The client's end of an in-memory connection to the HTTP context."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(down, up, session=session)
    server = certificates.http_context().wrap_bio(up, down, server_side=True)
    for end in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            end.read()
    client.write(b"x")
    assert server.read() == b"x"
    return client


def certify(authority: dev_certs.Authority, key: Any, starts_in: timedelta) -> x509.Certificate:
    """A certificate of any key and start, which may sign others."""
    start = datetime.now(UTC) + starts_in
    subject = x509.Name.from_rfc4514_string("CN=issued")
    builder = x509.CertificateBuilder(authority.certificate.subject, subject, key.public_key(), 1)
    return (
        builder.not_valid_before(start)
        .not_valid_after(start + timedelta(days=9))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(authority.key, hashes.SHA256())
    )


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_sessions_end_with_their_authority(place: Place, version: ssl.TLSVersion) -> None:
    """A client of a removed CA cannot avoid verification by resuming its TLS session."""
    certificates = Certificates(config.parse(place.tls(client_ca=True) + CERTS).server.tls)
    context = client_context(place)
    context.maximum_version = version
    session = handshake(certificates, context).session
    resumed = handshake(certificates, context, session)
    assert resumed.session_reused
    Place(place.folder)
    await certificates.refresh()
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(certificates, context, resumed.session)


def test_client_ca_may_be_an_intermediate(place: Place) -> None:
    """HTTP accepts its clients as gRPC does, and no others of the same root."""
    outsider, authority = client_context(place), place.authority
    key = ec.generate_private_key(ec.SECP256R1())
    authority.certificate, authority.key = certify(authority, key, -timedelta(hours=1)), key
    place.ca.write_bytes(authority.certificate.public_bytes(serialization.Encoding.PEM))
    place.issue("client", ["worker.example"])
    certificates = Certificates(config.parse(place.tls(client_ca=True) + CERTS).server.tls)
    handshake(certificates, client_context(place))
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(certificates, outsider)


@pytest.mark.parametrize(
    ("curve", "starts_in_h", "due_in_h"),
    [(ec.SECP384R1(), 1, 2), (ec.BrainpoolP256R1(), -1, 25)],
)
async def test_renewal_that_clients_would_refuse_waits(
    place, monkeypatch, caplog, curve, starts_in_h, due_in_h
) -> None:
    """Until it is valid or the current one expires; a new client CA applies at once."""
    certificates = Certificates(config.parse(place.tls(client_ca=True) + CERTS).server.tls)
    expiry, key = certificates.expires_at, ec.generate_private_key(curve)
    for file in place.folder.glob("server*"):
        file.unlink()
    renewed = certify(place.authority, key, timedelta(hours=starts_in_h))
    dev_certs.write(place.folder, "server", renewed, key)
    Place(place.folder).issue("client", ["worker.example"])
    for _ in range(2):
        await certificates.refresh()
    assert certificates.expires_at == expiry
    assert caplog.text.count("keeping the current certificate") == 1
    handshake(certificates, client_context(place))
    later = datetime.now(UTC) + timedelta(hours=due_in_h)
    monkeypatch.setattr("cronoq_server.api.tls.time", later.timestamp)
    await certificates.refresh()
    assert certificates.expires_at == renewed.not_valid_after_utc.timestamp()


@pytest.mark.parametrize(
    "key", [ed25519.Ed25519PrivateKey.generate(), ec.generate_private_key(ec.SECP521R1())]
)
async def test_renewal_that_only_http_can_serve_waits(place, caplog, key) -> None:
    """It would end all new gRPC connections. A start with it warns."""
    files = config.parse(place.tls(client_ca=False)).server.tls
    certificates = Certificates(files)
    renewed, pem = certify(place.authority, key, -timedelta(hours=1)), serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (place.folder / "server.pem").write_bytes(renewed.public_bytes(pem))
    (place.folder / "server-key.pem").write_bytes(secret)
    for _ in range(2):
        await certificates.refresh()
    shown = handshake(certificates, client_context(place)).getpeercert(binary_form=True)
    assert shown != renewed.public_bytes(serialization.Encoding.DER)
    assert caplog.text.count("keeping the current certificate") == 1
    Certificates(files)
    assert caplog.text.count("works only for HTTP") == 1


P256_OID = "06082a8648ce3d030107"


def rewrite(file: Path, old: str, new: str) -> None:
    """Replaces hexadecimal bytes in a certificate, for forms that `cryptography` does not write."""
    before = ssl.PEM_cert_to_DER_cert(file.read_text())
    after = before.replace(bytes.fromhex(old), bytes.fromhex(new), 1)
    assert after != before
    file.write_text(ssl.DER_cert_to_PEM_cert(after))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        pytest.param(P256_OID, P256_OID[:-1] + "4", id="unsupported curve"),
        pytest.param(P256_OID + "03420004", P256_OID + "03420005", id="damaged key"),
        pytest.param("a003020102", "a003020101", id="version 2"),
    ],
)
async def test_renewal_that_cannot_be_parsed_is_ignored(place, caplog, old, new) -> None:
    """An exception in the poll would stop the server."""
    certificates = Certificates(config.parse(place.tls(client_ca=False)).server.tls)
    rewrite(place.folder / "server.pem", old, new)
    await certificates.refresh()
    assert "keeping the current certificate" in caplog.text


@pytest.mark.parametrize("name", ["server.pem", "ca.pem"])
@pytest.mark.parametrize("kept", [7, 15, 100, -10])
async def test_a_file_that_is_cut_off_in_its_second_block_is_refused(place, caplog, name, kept):
    """Without the intermediate or the second CA, some clients could no longer connect."""
    tls, file = config.parse(place.tls(client_ca=True)).server.tls, place.folder / name
    first, second = file.read_bytes(), (place.folder / "client.pem").read_bytes()
    file.write_bytes(b"# Each begins with -----BEGIN CERTIFICATE-----\n" + first + b"---")
    certificates = Certificates(tls)
    file.write_bytes(first + second[:kept])
    await certificates.refresh()
    assert "keeping the current certificate" in caplog.text
    with pytest.raises(config.ConfigError, match="cut off"):
        config.parse(place.tls(client_ca=True))


def test_a_damaged_system_bundle_keeps_its_other_cas(place, monkeypatch) -> None:
    """Without any, gRPC would trust a bundle of its own."""
    whole = (place.folder / "ca.pem").read_bytes()
    (place.folder / "bundle.pem").write_bytes(whole + whole[:100])
    monkeypatch.setenv("SSL_CERT_FILE", str(place.folder / "bundle.pem"))
    monkeypatch.setenv("SSL_CERT_DIR", str(place.folder))
    monkeypatch.delenv("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", raising=False)
    assert config.system_cas() == whole


@pytest.mark.parametrize(
    "key", ["rsa-pss", "ec -pkeyopt ec_paramgen_curve:P-256 -pkeyopt ec_param_enc:explicit"]
)
async def test_renewal_with_a_key_form_that_grpc_refuses_waits(place, caplog, key) -> None:
    """`cryptography` reads these as plain RSA and P-256 keys."""
    certificates = Certificates(config.parse(place.tls(client_ca=False)).server.tls)
    expiry = certificates.expires_at
    command = f"req -x509 -newkey {key} -nodes -subj /CN=a -keyout server-key.pem -out server.pem"
    process = await asyncio.create_subprocess_exec("openssl", *command.split(), cwd=place.folder)
    assert await process.wait() == 0
    await certificates.refresh()
    assert certificates.expires_at == expiry
    assert "keeping the current certificate" in caplog.text


@pytest.mark.parametrize(
    ("key", "extension", "action"),
    [
        ("ec -pkeyopt ec_paramgen_curve:P-256", "keyUsage=keyAgreement", "certificate_refused"),
        ("rsa:2048", "extendedKeyUsage=clientAuth", "certificate_refused"),
        (
            f"rsa:2048 -pkeyopt rsa_keygen_pubexp:{2**40 + 1}",
            "keyUsage=digitalSignature",
            "certificate_refused",
        ),
        ("rsa:2048", "keyUsage=keyEncipherment", "certificate_not_portable"),
        ("rsa:2048", "extendedKeyUsage=anyExtendedKeyUsage", "certificate_refused"),
        ("rsa:2048", "extendedKeyUsage=clientAuth,serverAuth", ""),
        ("rsa:2048", "tlsfeature=18", ""),
    ],
)
async def test_the_usages_of_a_renewal_count(place, caplog, key, extension, action) -> None:
    """It is deferred if no client accepts it, or if gRPC would keep its old files in silence."""
    certificates = Certificates(config.parse(place.tls(client_ca=False)).server.tls)
    expiry = certificates.expires_at
    command = f"req -x509 -newkey {key} -nodes -subj /CN=a -keyout server-key.pem -out server.pem"
    words = [*command.split(), "-addext", extension]
    process = await asyncio.create_subprocess_exec("openssl", *words, cwd=place.folder)
    assert await process.wait() == 0
    await certificates.refresh()
    warnings = [one.action for one in caplog.records if one.levelno == logging.WARNING]
    assert warnings == ([action] if action else [])
    assert (certificates.expires_at == expiry) == (action == "certificate_refused")


def test_a_revocation_list_is_not_ignored_in_silence(place, caplog) -> None:
    """Neither port reads it."""
    now = datetime.now(UTC)
    builder = x509.CertificateRevocationListBuilder().issuer_name(
        x509.Name.from_rfc4514_string("CN=a")
    )
    builder = builder.last_update(now).next_update(now + timedelta(days=1))
    revoked = builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
    place.ca.write_bytes(place.ca.read_bytes() + revoked.public_bytes(serialization.Encoding.PEM))
    Certificates(config.parse(place.tls(client_ca=True) + CERTS).server.tls)
    assert [one.action for one in caplog.records] == ["revocations_ignored"]


async def test_the_dates_of_the_whole_chain_count(place) -> None:
    """For the expiry, for a renewal that comes early, and for the order of CAs."""

    def pem(starts_in_h):
        key = ec.generate_private_key(ec.SECP256R1())
        made = certify(place.authority, key, timedelta(hours=starts_in_h))
        return made, key, made.public_bytes(serialization.Encoding.PEM)

    file = place.folder / "server.pem"
    (issuer, key, current), (*_, early) = pem(-1), pem(1)
    place.authority.certificate, place.authority.key = issuer, key
    place.issue("server", ["localhost"], for_server=True, valid_for=timedelta(days=3000))
    leaf = file.read_bytes()
    file.write_bytes(leaf + current)
    certificates = Certificates(config.parse(place.tls(client_ca=False)).server.tls)
    file.write_bytes(leaf + early)
    await certificates.refresh()
    assert certificates.expires_at == issuer.not_valid_after_utc.timestamp()
    place.ca.write_bytes(early + current)
    assert config.read_cas(str(place.ca)) == current + early


def test_a_python_client_trusts_the_valid_versions_of_a_ca(place, monkeypatch) -> None:
    """They keep their order, and the file is read again when a renewal begins."""
    key = ec.generate_private_key(ec.SECP256R1())
    expired, early, older, newer = (
        certify(place.authority, key, timedelta(hours=h)).public_bytes(serialization.Encoding.PEM)
        for h in (-1000, 1, -2, -1)
    )
    other = place.ca.read_bytes()
    place.ca.write_bytes(expired + early + older + other + newer)
    files = CertificateFiles(TlsOptions(ca=place.ca))
    assert files.read()[0].split() == (older + other + newer).split()
    version, later = files.version(), time.time() + 7200
    assert files.version() == version
    monkeypatch.setattr(time, "time", lambda: later)
    assert files.version() != version
    assert files.read()[0].split() == (early + older + other + newer).split()
    place.ca.write_bytes(expired + other)
    assert files.read()[0] == expired + other


@pytest.mark.parametrize("is_issuer", [True, False])
async def test_only_an_expired_issuer_ends_the_deferral(place, monkeypatch, is_issuer) -> None:
    """The chain in use then no longer works, so an early renewal is no worse."""
    key = ec.generate_private_key(ec.SECP256R1())
    other = certify(place.authority, key, timedelta(hours=-1))
    early = certify(place.authority, key, timedelta(days=20))
    namesake = certify(place.authority, ec.generate_private_key(ec.SECP256R1()), timedelta(days=5))
    if is_issuer:
        place.authority.certificate, place.authority.key = other, key
    place.issue("server", ["localhost"], for_server=True, valid_for=timedelta(days=3000))
    leaf = x509.load_pem_x509_certificate((place.folder / "server.pem").read_bytes())
    with (place.folder / "server.pem").open("ab") as file:
        file.write(other.public_bytes(serialization.Encoding.PEM))
        file.write(namesake.public_bytes(serialization.Encoding.PEM))
    certificates = Certificates(config.parse(place.tls(client_ca=False)).server.tls)
    for file in place.folder.glob("server*"):
        file.unlink()
    dev_certs.write(place.folder, "server", early, key)
    later = time.time() + timedelta(days=10).total_seconds()
    monkeypatch.setattr("cronoq_server.api.tls.time", lambda: later)
    await certificates.refresh()
    shown = early if is_issuer else leaf
    assert certificates.expires_at == shown.not_valid_after_utc.timestamp()


async def test_a_spare_certificate_does_not_end_the_deferral(place) -> None:
    """The chain in use works without it."""
    key = ec.generate_private_key(ec.SECP256R1())
    early = certify(place.authority, key, timedelta(hours=1))
    with (place.folder / "server.pem").open("ab") as file:
        file.write(early.public_bytes(serialization.Encoding.PEM))
    certificates = Certificates(config.parse(place.tls(client_ca=False)).server.tls)
    expiry = certificates.expires_at
    for file in place.folder.glob("server*"):
        file.unlink()
    dev_certs.write(place.folder, "server", early, key)
    await certificates.refresh()
    assert certificates.expires_at == expiry


def python_credentials(tls: TlsOptions) -> grpc.ChannelCredentials:
    """What a Python client connects with."""
    return grpc.ssl_channel_credentials(*CertificateFiles(tls).read())


@pytest.mark.parametrize("name", ["ca", "client", "client-key"])
async def test_a_python_client_takes_a_byte_order_mark(place, name) -> None:
    """Both to connect and to accept a renewal."""
    file = place.folder / f"{name}.pem"
    file.write_bytes(("\ufeff" + file.read_text()).replace("\n", "\r\n").encode())
    cert, key = place.folder / "client.pem", place.folder / "client-key.pem"
    tls = TlsOptions(ca=place.ca, cert=cert, key=key)
    async with (
        serving(place.tls(client_ca=True) + CERTS) as plain,
        connected(plain, python_credentials(tls)) as edge,
    ):
        assert await code_of(edge) is grpc.StatusCode.OK
    assert CertificateFiles(tls).are_usable()
    file.write_text(file.read_text("utf-8-sig"), "utf-16")
    with pytest.raises(OSError, match="UTF-16"):
        CertificateFiles(tls).read()


async def test_a_python_client_takes_a_byte_order_mark_inside_a_bundle(place) -> None:
    """Joining files leaves one there."""
    stranger = Place(place.folder / "stranger")
    place.ca.write_bytes(stranger.ca.read_bytes() + place.ca.read_text().encode("utf-8-sig"))
    async with (
        serving(place.tls(client_ca=False)) as plain,
        connected(plain, python_credentials(TlsOptions(ca=place.ca))) as edge,
    ):
        assert await code_of(edge) is grpc.StatusCode.OK


def write_chain(place: Place, names: list[str]) -> x509.Certificate:
    """Gives the server a leaf followed by these CAs; returns the leaf's valid issuer."""
    key, other_key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    cas = {
        "issuer": certify(place.authority, key, -timedelta(hours=1)),
        "expired issuer": certify(place.authority, key, -timedelta(days=20)),
        "expired namesake": certify(place.authority, other_key, -timedelta(days=20)),
        "expiring namesake": certify(place.authority, other_key, -timedelta(days=8)),
    }
    place.authority.certificate, place.authority.key = cas["issuer"], key
    place.issue("server", ["127.0.0.1"], for_server=True, valid_for=timedelta(days=30))
    with (place.folder / "server.pem").open("ab") as file:
        file.writelines(cas[name].public_bytes(serialization.Encoding.PEM) for name in names)
    return cas["issuer"]


@pytest.mark.parametrize(
    "names",
    [
        ["issuer", "expired namesake"],
        ["expired namesake", "issuer"],
        ["issuer", "expired issuer"],
        ["expired issuer", "issuer"],
        ["issuer", "expiring namesake"],
    ],
    ids=", ".join,
)
async def test_the_expiry_of_a_spare_certificate_does_not_count(place, names) -> None:
    """The server starts, reports the path's expiry, and Python clients connect."""
    issuer = write_chain(place, names)
    async with (
        serving(place.tls(client_ca=False)) as plain,
        connected(plain, python_credentials(TlsOptions(ca=place.ca))) as edge,
    ):
        assert await code_of(edge) is grpc.StatusCode.OK
        assert plain.server.certificates.expires_at == issuer.not_valid_after_utc.timestamp()


def test_an_expired_issuer_is_refused_despite_a_valid_spare(place) -> None:
    """A CA of the same name but another key does not stand in for it."""
    write_chain(place, ["expiring namesake", "expired issuer"])
    with pytest.raises(config.ConfigError, match="expired at"):
        config.parse(place.tls(client_ca=False))


def test_a_peer_certificate_may_have_no_expired_spare(place) -> None:
    """A shard sends its whole file, so the spare could hide the issuer."""
    write_chain(place, ["expired issuer", "issuer"])
    files = config.PeerTlsConfig(cert=str(place.folder / "server.pem"))
    (problem,) = config.tls_file_problems("server.peer_tls", files)
    assert "expired at" in problem.message


def test_a_ca_with_the_serial_0_in_the_chain_causes_no_python_warning(tmp_path, recwarn) -> None:
    """Some public roots have it, and a warning is no line of the log."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=root")
    dates = datetime(2020, 1, 1, tzinfo=UTC), datetime(2120, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 0, *dates)
    pem, path = serialization.Encoding.PEM, tmp_path / "both.pem"
    form = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    path.write_bytes(
        builder.sign(key, hashes.SHA256()).public_bytes(pem) + key.private_bytes(pem, *form)
    )
    recwarn.clear()
    parsed = config.parse(f"[server.tls]\ncert = '{path}'\nkey = '{path}'")
    assert Certificates(parsed.server.tls).expires_at > 0
    assert [str(one.message) for one in recwarn] == []

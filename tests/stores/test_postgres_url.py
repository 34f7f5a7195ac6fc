"""Connection URLs mean what they mean to psql, on a server with TLS and passwords."""

from __future__ import annotations

import os
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from cronoq_server import dev_certs
from cronoq_server.stores.base import Unusable
from cronoq_server.stores.postgres.session import PostgresSettings, connect
from cronoq_server.stores.postgres.url import parse_url
from tests.stores.pg import Cluster, find_programs, running_cluster

PASSWORD = "s3cret+#?[x"
URL = f"postgresql://cronoq:{PASSWORD}@127.0.0.1:{{port}}/postgres"


def psql(url: str, statement: str = "SELECT") -> None:
    """Runs a statement through libpq."""
    subprocess.run([find_programs() / "psql", "-Xwq", "-c", statement, url], check=True)


@pytest.fixture(scope="module")
def hosted() -> Iterator[Cluster]:
    """Set up like a hosted database."""
    with running_cluster() as cluster:
        psql(cluster.url, f"ALTER ROLE cronoq PASSWORD '{PASSWORD}'")
        cluster.stop()
        for file in dev_certs.make(cluster.data, []):
            shutil.chown(file, cluster.data.stat().st_uid)
        (cluster.data / "pg_hba.conf").write_text("hostssl all all 127.0.0.1/32 scram-sha-256\n")
        (cluster.data / "postgresql.auto.conf").write_text(
            "ssl = on\nssl_cert_file = 'server.pem'\nssl_key_file = 'server-key.pem'\n"
        )
        cluster.start()
        yield cluster


async def log_in(url: str) -> None:
    """Connects as a store does."""
    await (await connect(PostgresSettings(url), url, "test")).close()


@pytest.mark.parametrize(
    "template",
    [
        URL + "?connect_timeout=10&gssencmode=disable&channel_binding=prefer&sslsni=1&",
        URL + "?keepalives=1&keepalives_idle=30&keepalives_interval=5&keepalives_count=2",
        URL + "?ssl_min_protocol_version=tlsv1.2&ssl_max_protocol_version=TLSV1.3",
        URL + "?ssl=true&client_encoding=auto&options=-c%20work_mem%3D8MB",
        URL + "?sslmode=require&channel_binding=require&sslrootcert={ca}",
        URL.replace("127.0.0.1", "") + "?hostaddr=127.0.0.1",
        f"postgres://x@127.0.0.1/x?port={{port}}&dbname=postgres&user=cronoq&password={PASSWORD}",
    ],
)
async def test_what_psql_accepts_connects(hosted: Cluster, template: str) -> None:
    """Client-side parameters are not sent to the server as settings."""
    url = template.format(port=hosted.port, ca=hosted.data / "ca.pem")
    psql(url)
    await log_in(url)


@pytest.mark.parametrize("query", ["sslrootcert=system", "sslmode=require&channel_binding=require"])
async def test_the_systems_roots_verify_the_server(
    hosted: Cluster, monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    """A certificate that they do not vouch for is refused."""
    url = f"{URL.format(port=hosted.port)}?{query}"
    monkeypatch.setenv("SSL_CERT_FILE", str(hosted.data / "client.pem"))
    with pytest.raises(Unusable, match="certificate verify failed"):
        await log_in(url)
    monkeypatch.setenv("SSL_CERT_FILE", str(hosted.data / "ca.pem"))
    await log_in(url)


async def test_a_silent_host_does_not_hide_the_next(hosted: Cluster) -> None:
    """The timeout applies to each host."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        ports = f"{silent.getsockname()[1]},127.0.0.1:{hosted.port}"
        await log_in(URL.format(port=ports) + "?connect_timeout=2")


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("sslmod=require", "sslmod"),
        ("sslmode=yes", "sslmode"),
        ("ssl=verify-full&sslrootcert={data}/client.pem", "certificate verify failed"),
        ("service=misspelt&dbname=", "not defined"),
        ("sslmode", "no '='"),
        ("connect_timeout=soon", "connect_timeout"),
        ("port=70000", "65535"),
        ("work_mem=much", "work_mem"),
        ("gssencmode=require", "not supported"),
        ("sslkey=-----BEGIN%20secret", "not file contents"),
        ("sslrootcert=system&sslmode=require", "verify-full"),
        ("sslmode=verify-full&sslrootcert={data}/none.pem", "cannot read .*none.pem"),
        ("sslmode=verify-full&sslrootcert={data}/PG_VERSION", "file is invalid"),
    ],
)
async def test_a_mistake_ends_the_start(hosted: Cluster, query: str, message: str) -> None:
    """The message names it, and not the password."""
    with pytest.raises(Unusable, match=f"store.url: .*{message}") as caught:
        await log_in(f"{URL}?{query}".format(port=hosted.port, data=hosted.data))
    assert "s3cret" not in str(caught.value)


async def test_protection_is_also_demanded_outside_the_url(
    hosted: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The URL overrides its service, and that overrides the environment."""
    url, services = URL.format(port=hosted.port), tmp_path / "services"
    services.write_text("[queue]\ngssencmode=disable\nchannel_binding=require\n")
    monkeypatch.setenv("PGSERVICEFILE", str(services))
    monkeypatch.setenv("PGGSSENCMODE", "require")
    with pytest.raises(Unusable, match="gssencmode"):
        await log_in(url)
    with pytest.raises(Unusable, match="channel_binding"):
        await log_in(f"{url}?service=queue&sslrootcert={hosted.data}/client.pem")
    await log_in(f"{url}?gssencmode=disable")


async def test_the_stores_settings_prevail_and_the_others_are_named(
    hosted: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Locks depend on the isolation level and on sessions that may be idle."""
    monkeypatch.setenv("PGSERVICE", "queue")
    url = (
        f"{URL.format(port=hosted.port)}?options=-csearch_path=other+-c+work_mem=8MB"
        "&default_transaction_isolation=serializable&idle_session_timeout=1h"
    )
    db = await connect(PostgresSettings(url), url, "test")
    try:
        assert await db.fetchval("SHOW transaction_isolation") == "read committed"
        assert await db.fetchval("SHOW idle_session_timeout") == "0"
    finally:
        await db.close()
    assert "PGSERVICE" in caplog.text
    assert "search_path" in caplog.text
    assert "work_mem" not in caplog.text


@pytest.mark.parametrize(
    ("query", "variable"),
    [
        ("service=gone", ""),
        ("ssl=no-verify", ""),
        ("ssl=preferred", ""),
        ("ssl=disable", "PGSSLMODE=require"),
        ("ssl=require&sslrootcert=system", "SSL_CERT_FILE={data}/ca.pem"),
        ("", "PGREQUIREAUTH=scram-sha-256"),
        ("", "PGREQUIREPEER=postgres"),
        ("", "PGSSLCERTMODE=disable"),
        ("sslmode=verify-full", "PGCHANNELBINDING=require"),
    ],
)
async def test_a_demand_that_is_met_does_not_end_the_start(
    hosted: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, query: str, variable: str
) -> None:
    """The server has TLS and SCRAM, and its CA is in libpq's default place."""
    (tmp_path / ".postgresql").mkdir()
    shutil.copy(hosted.data / "ca.pem", tmp_path / ".postgresql/root.crt")
    monkeypatch.setenv("HOME", str(tmp_path))
    if variable:
        monkeypatch.setenv(*variable.format(data=hosted.data).split("="))
    await log_in(f"{URL.format(port=hosted.port)}?{query}")


@pytest.mark.parametrize("value", ["prefer", "require"])
async def test_ssl_does_not_weaken_the_environments_mode(
    hosted: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, value: str
) -> None:
    """The certificate must still be verified."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PGSSLMODE", "verify-full")
    with pytest.raises(Unusable, match="root certificate"):
        await log_in(f"{URL.format(port=hosted.port)}?ssl={value}")


@pytest.fixture(scope="module")
def odd_url(hosted: Cluster) -> str:
    """Names a role whose password has characters that are special in files."""
    psql(URL.format(port=hosted.port), r"CREATE ROLE odd LOGIN PASSWORD 'a%b:c\d'")
    return f"postgresql://odd@127.0.0.1:{hosted.port}/postgres"


@pytest.mark.parametrize("password", [r"a%b:c\d", r"a%%b:c\d"])
async def test_a_services_password_may_hold_a_percent_sign(
    odd_url: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, password: str
) -> None:
    """It may be written for libpq or for asyncpg. The URL overrides the service."""
    (services := tmp_path / "services").write_text(f"[q]\npassword={password}\ndbname=none\n")
    monkeypatch.setenv("PGSERVICEFILE", str(services))
    await log_in(f"{odd_url}?service=q")
    await log_in(f"{odd_url}?service=q&dbname=&database=postgres")


def test_only_the_named_service_must_be_well_formed(monkeypatch, tmp_path: Path) -> None:
    """An indented line would count as a part of the value before it."""
    text = b"# caf\xe9\n[x]\na=1\na=2\n[q]\n host=h\n dbname=d\n[r]\nuser=u\n sslmode=require\n"
    (services := tmp_path / "services").write_bytes(text)
    monkeypatch.setenv("PGSERVICEFILE", str(services))
    assert "dbname=d" in parse_url("postgresql://?service=q").dsns[0]
    with pytest.raises(ValueError, match="sslmode of service 'r' must not be indented"):
        parse_url("postgresql://?service=r")


async def test_a_services_port_is_used_with_its_host_or_reported(
    hosted: Cluster,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """With the URL's host, following it could lead an existing store to another database."""
    (services := tmp_path / "services").write_text(f"[q]\nhost=127.0.0.1\nport={hosted.port}\n")
    monkeypatch.setenv("PGSERVICEFILE", str(services))
    url = URL.format(port="") + "?service=q"
    await log_in(f"{url}&host=")
    assert "port of the service" not in caplog.text
    monkeypatch.setenv("PGPORT", str(hosted.port))
    await log_in(url)
    assert "port of the service" in caplog.text


@pytest.mark.parametrize(
    ("lines", "query"),
    [
        (["*:*:*:other:wrong", r"127.0.0.1:*:postgres:odd:a%b\:c\\d"], ""),
        (["too:short", r"*:*:*:*:a%b\:c\\d:remark"], ""),
        ([r"localhost:*:*:*:a%b\:c\\d"], "&host=localhost&hostaddr=127.0.0.1"),
    ],
)
async def test_a_password_file_is_read_as_psql_reads_it(
    odd_url: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, lines: list[str], query: str
) -> None:
    """An empty `PGPASSWORD` does not hide it, and one that is written for asyncpg works too."""
    (file := tmp_path / "passwords").touch(0o600)
    file.write_text("\n".join(lines))
    monkeypatch.setenv("PGPASSWORD", "")
    psql(url := f"{odd_url}?passfile={file}{query}")
    await log_in(url)
    monkeypatch.delenv("PGPASSWORD")
    file.write_text(r"127.0.0.1:*:*:*:a%b:c\d")
    await log_in(url)
    file.write_text("too:short\n*:*:*:*:wrong")
    with pytest.raises(Unusable, match="password authentication failed"):
        await log_in(url)


@pytest.mark.parametrize("query", ["", "sslmode=verify-full&sslrootcert={data}/ca.pem"])
async def test_an_inaccessible_home_ends_the_start(
    hosted: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, query: str
) -> None:
    """A supervisor may change the user and keep `HOME`, which waiting does not fix."""

    def deny(*_args: object, **_options: object) -> None:
        raise PermissionError

    stat = os.stat
    url = f"{URL.format(port=hosted.port)}?{query.format(data=hosted.data)}"
    monkeypatch.setenv("HOME", str(tmp_path))
    # File modes would not stop root.
    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", deny)
    monkeypatch.setattr(
        os, "stat", lambda path, **kw: (deny if ".postgresql" in str(path) else stat)(path, **kw)
    )
    with pytest.raises(Unusable, match="set HOME"):
        await log_in(url)


@pytest.mark.parametrize(
    ("mode", "is_used"),
    [("", False), ("&sslmode=prefer", False), ("&sslmode=require", True), ("&ssl=verify-ca", True)],
)
def test_a_ca_file_that_verifies_nothing_is_reported(monkeypatch, mode, is_used) -> None:
    """Its owner believes that the server is verified."""
    monkeypatch.delenv("PGSSLMODE", raising=False)
    assert (parse_url(f"postgres://db/q?sslrootcert=ca.pem{mode}").ignored == ()) == is_used

"""The checks of `[pools.webhook]`; no message repeats a secret."""

from __future__ import annotations

import subprocess
import sys

import pytest

from cronoq_server import config as configuration
from cronoq_server.api.webhooks.endpoint import Endpoint
from cronoq_server.api.webhooks.secrets import redacted
from cronoq_server.api.webhooks.service import endpoints_of
from cronoq_server.reloading import plan
from tests.api.webhooks.receiver import SECRET, secret_of

URL = "url = 'http://127.0.0.1/hush'\n"
SIGNED = f"secrets = ['{SECRET}']\n"


def parse(webhook: str, pool: str = "") -> configuration.Config:
    """A configuration of one pool."""
    return configuration.parse(f"[[pools]]\nname = 'p'\n{pool}\n[pools.webhook]\n{webhook}")


@pytest.mark.parametrize(
    ("webhook", "key", "message"),
    [
        (SIGNED, "url", "must be given, or url_env"),
        ("concurrency = 3", "url", "must be given, or url_env"),
        (URL, "secrets", "openssl rand"),
        (URL + "secrets = []", "secrets", "1 to 8 secrets"),
        (URL + "secrets = ['whsec_hush']", "secrets", "at least 24 bytes"),
        (URL + f"secrets = ['{'hush!' * 10}']", "secrets", "in base64"),
        (URL + "secrets_env = 'HOOK'", "secrets_env", "variable HOOK must hold secrets"),
        (URL + "secrets_env = 'hush'", "secrets_env", "its name, not its value"),
        (URL + SIGNED + "secrets_env = 'HOOK'", "secrets_env", "together with secrets"),
        (URL + SIGNED + "url_env = 'HOOK'", "url_env", "together with url"),
        (SIGNED + "url_env = 'HOOK'", "url_env", "variable HOOK must be an http://"),
        (SIGNED + "url = 'ftp://127.0.0.1/hush'", "url", "http:// or https://"),
        (SIGNED + "url = 'http://127.0.0.1/a hush'", "url", "spaces"),
        (SIGNED + "url = 'http://127.0.0.1:hush/'", "url", "valid host and port"),
        (SIGNED + "url = 'http://a..b/hush'", "url", "valid host and port"),
        (SIGNED + "url = 'https://127.0.0.1/hush'\nca = 'absent.pem'", "ca", "can't be read"),
        (URL + SIGNED + "concurrency = 101", "concurrency", "the pool's max (100)"),
    ],
)
def test_a_mistake_is_named(
    monkeypatch: pytest.MonkeyPatch, webhook: str, key: str, message: str
) -> None:
    """At its key."""
    monkeypatch.setenv("HOOK", "hush")
    with pytest.raises(configuration.ConfigError) as caught:
        parse(webhook, "max = 100")
    problem = caught.value.problems[0]
    assert problem.path == f"pools[0].webhook.{key}"
    assert message in problem.message
    assert "hush" not in str(caught.value)


def test_address_and_secrets_may_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """With the line break that a Secret made from a file often has."""
    monkeypatch.setenv("HOOK_URL", "http://127.0.0.1/hush\n")
    monkeypatch.setenv("HOOK_SECRETS", f"{SECRET}, {secret_of('second')}\n")
    webhook = parse("url_env = 'HOOK_URL'\nsecrets_env = 'HOOK_SECRETS'").pools[0].webhook
    endpoint = Endpoint.of(webhook)
    assert endpoint.url == "http://127.0.0.1/hush"
    assert [key.rstrip(b".") for key in endpoint.keys] == [b"first", b"second"]


def test_secrets_are_not_printed() -> None:
    """Neither with the configuration nor in a representation."""
    config = parse(URL + SIGNED)
    shown = f"{configuration.to_toml(config)}{config}{Endpoint.of(config.pools[0].webhook)}"
    assert not [secret for secret in ("hush", "first", SECRET) if secret in shown]


def test_the_password_of_the_proxy_is_redacted() -> None:
    """Also as basic authentication encodes it."""
    config = parse(URL + SIGNED + "proxy = 'http://bot:quiet@127.0.0.1:1'")
    endpoint = Endpoint.of(config.pools[0].webhook)
    assert endpoint.redact("quiet, Basic Ym90OnF1aWV0") == "[redacted], Basic [redacted]"


@pytest.mark.parametrize(
    ("target", "echo"),
    [
        ("/?v=1&sig=hushhush%2Bhush%3D", "/?v=1&amp;sig=hushhush%2Bhush%3D"),
        ("/?v=1&sig=hushhush%2Bhush%3D", r"/?v=1\u0026sig=hushhush%2bhush%3d"),
        ("/?v=1&code=hushhush+hush=", "code=hushhush&#43;hush="),
        ("/?v=1&code=hushhush+hush=", "code=hushhush&#x2B;hush="),
        ("/?v=1&code=hushhush+hush=", "code=hushhush hush="),
        ("/?v=1&code=hushhush%20hush", "code=hushhush+hush"),
        ("/?v=1&code=hushhush'hush", "code=hushhush&#039;hush"),
        ("/?v=1&code=hushhush/hush", r"code=hushhush\/hush"),
        ("/a/hushhush-schlüssel", "/a/hushhush-schl%C3%BCssel"),
        ("/a/hushhush-schlüssel", r"hushhush-schl\u00fcssel"),
    ],
)
def test_an_escaped_token_is_redacted(target: str, echo: str) -> None:
    """Error pages repeat the URL as HTML or JSON."""
    text = redacted(f"no {echo} here", f"http://127.0.0.1:1{target}", None, ())
    assert text in ("no [redacted] here", "no code=[redacted] here", "no /?[redacted] here")


def test_a_reload_takes_the_webhook_while_the_rest_of_the_pool_waits() -> None:
    """The pool's other settings need a restart."""
    read = parse(URL + SIGNED + "timeout_s = 5", "lease_ttl_s = 5")
    config, taken, waiting = plan(parse(URL + SIGNED), read)
    assert (config.pools[0].webhook.timeout_s, config.pools[0].lease_ttl_s) == (5, 30)
    assert taken == waiting == ("pools",)


def test_the_public_cas_are_loaded_once_for_each_reload() -> None:
    """Loading them for each pool would stall the leader, and keeping them would miss changes."""
    webhook = "[pools.webhook]\nurl = 'https://127.0.0.1/'\nproxy = 'https://127.0.0.1'\n" + SIGNED
    config = configuration.parse("".join(f"[[pools]]\nname = '{n}'\n{webhook}" for n in "ab"))
    first, second = endpoints_of(config.pools).values()
    assert first.tls is second.tls
    assert first.proxy_tls is second.proxy_tls is not first.tls
    assert endpoints_of(config.pools)["a"].tls is not first.tls


def test_the_http_client_is_imported_before_the_first_request() -> None:
    """By then the server leads, and an import holds up all calls."""
    program = """
import sys
from cronoq_server.api.webhooks.endpoint import Endpoint, WebhookConfig
assert "httpcore" not in sys.modules
Endpoint.of(WebhookConfig(url="http://127.0.0.1/"))
assert {"httpcore", "anyio._backends._asyncio"} <= sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("name", ["SSL_CERT_FILE", "SSLKEYLOGFILE"])
def test_a_file_that_the_environment_names_is_checked(monkeypatch, tmp_path, name) -> None:
    """The server would stop at its start, and name no file."""
    monkeypatch.setenv(name, str(tmp_path / "absent/file"))
    parse(URL + SIGNED)
    with pytest.raises(configuration.ConfigError, match=f"{name} .*absent/file"):
        parse(URL.replace("http:", "https:") + SIGNED)

"""Reads the server's address and credentials from Celery's broker settings."""

from __future__ import annotations

import os
import traceback
from typing import Annotated, Any
from urllib.parse import unquote, urlsplit

import msgspec
from celery import _state
from celery.app.control import Control
from celery.exceptions import ImproperlyConfigured

from cronoq import TlsOptions
from cronoq.blocking import Client

SCHEMES = {"cronoq": "http", "cronoqs": "https"}
_DEFAULT_PORT = 7070


class Options(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """`broker_transport_options["cronoq"]`; the manual's page on Celery explains them."""

    worker_token: str | None = None
    admin_token: str | None = None
    inspect_token: str | None = None
    tls: Any = None
    timeout: Annotated[float, msgspec.Meta(gt=0)] = 10.0
    max_message_bytes: Annotated[int, msgspec.Meta(gt=0)] = 4 * 1024 * 1024
    schedules: bool = True
    at_most_once: bool | None = None


class Broker(msgspec.Struct, frozen=True):
    """A server, and how to reach it."""

    endpoint: str
    token: str | None
    options: Options

    def __repr__(self) -> str:
        return f"Broker({self.endpoint!r})"  # Error trackers record local variables.

    def connect_options(self, token: str | None = None) -> dict[str, Any]:
        """Returns the arguments of a client or worker; `token` replaces the URL's."""
        return {
            "endpoint": self.endpoint,
            "token": token or self.token,
            "tls": self.options.tls,
            "max_message_bytes": self.options.max_message_bytes,
        }

    @property
    def client(self) -> Client:
        """The client that all of this process's connections to the server share."""
        return self._client(None)

    @property
    def admin_client(self) -> Client:
        """The same for the calls that need `admin_token`."""
        return self._client(self.options.admin_token)

    @property
    def inspect_client(self) -> Client:
        """The same for listing workers."""
        return self._client(self.options.inspect_token or self.options.admin_token)

    def _client(self, token: str | None) -> Client:
        if (self, token) not in _CLIENTS:
            client = Client(**self.connect_options(token), deadline=self.options.timeout)
            _CLIENTS.setdefault((self, token), client)
        return _CLIENTS[self, token]


_CLIENTS: dict[tuple[Broker, str | None], Client] = {}


def close_clients() -> None:
    """Closes this process's connections; the next publish opens a new one."""
    while _CLIENTS:
        _CLIENTS.popitem()[1].close()


def read_broker(url: str | None, transport_options: dict[str, Any]) -> Broker:
    """Parses `cronoq://[:TOKEN@]HOST[:PORT]` and the options; raises `ImproperlyConfigured`."""
    try:
        parts = urlsplit(url if isinstance(url, str) else "")
        if parts.scheme not in SCHEMES or not parts.hostname:
            raise ValueError("expected cronoq://HOST:PORT, or cronoqs://HOST:PORT for TLS")
        if parts.path.strip("/") or parts.query or "@" in parts.fragment:
            raise ValueError("a cronoq URL has no path or query")
        if parts.port == 0:
            raise ValueError("the port must be from 1 to 65535")
        host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
        endpoint = f"{SCHEMES[parts.scheme]}://{host}:{parts.port or _DEFAULT_PORT}"
    except ValueError as error:
        problem = str(error)
        if "@" in str(url):  # urlsplit's errors may quote a part of the token
            problem = (
                "expected cronoq://:TOKEN@HOST:PORT, or cronoqs:// for TLS, with no path or query;"
                " percent-encode any of / ? # [ ] in the token"
            )
        raise ImproperlyConfigured(f"broker_url: {problem}") from None
    try:
        options = msgspec.convert(transport_options.get("cronoq", {}), Options, strict=False)
        if options.tls is not None and not isinstance(options.tls, TlsOptions):
            raise ValueError("tls must be a cronoq.TlsOptions")
        if options.tls is not None and parts.scheme != "cronoqs":
            raise ValueError("tls needs a cronoqs:// URL")
    except (msgspec.ValidationError, ValueError) as error:
        raise ImproperlyConfigured(f"broker_transport_options['cronoq']: {error}") from None
    token = unquote(parts.password or parts.username or "") or os.getenv("CRONOQ_TOKEN")
    return Broker(endpoint, token or None, options)


def broker_of(app: Any) -> Broker:
    """Returns an app's broker; raises `ImproperlyConfigured` for settings that cannot work."""
    broker = read_broker(app.conf.broker_write_url, app.conf.broker_transport_options)
    # By name: a backend with Django models cannot be imported in every process.
    backend = str(app.backend_cls or app.conf.result_backend)
    if backend.partition(":")[0] in ("rpc", "celery.backends.rpc"):
        raise ImproperlyConfigured(
            "result_backend: rpc:// needs a broker that delivers replies; with cronoq, use "
            "another result backend, such as Redis or a database"
        )
    if app.conf.task_protocol != 2:
        raise ImproperlyConfigured("task_protocol: cronoq supports only protocol 2, the default")
    return broker


def find_app(url: str) -> Any:
    """Returns the app that uses a broker URL, since kombu does not tell a transport."""
    current = _state.get_current_app()
    apps = [
        app
        for app in dict.fromkeys((current, *_state._get_active_apps()))
        if app.configured and app.conf.broker_write_url == url
    ]
    if len(apps) > 1:  # They even share kombu's channels, so only the caller tells them apart.
        for frame, _ in traceback.walk_stack(None):
            if frame.f_code.co_name in ("send_task", "broadcast"):
                caller = frame.f_locals.get("self")
                if (app := caller.app if isinstance(caller, Control) else caller) in apps:
                    return app
    return apps[0] if apps else current


def missing_pools_message(pools: list[str]) -> str:
    """Says what the server's configuration lacks."""
    lines = "\n".join(f'[[pools]]\nname = "{pool}"' for pool in pools)
    return (
        f"the server has no pool for the queue{'s' * (len(pools) > 1)} {', '.join(pools)}; "
        f"add to its configuration:\n{lines}"
    )

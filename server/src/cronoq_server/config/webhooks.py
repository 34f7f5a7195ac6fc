"""Validates `[pools.webhook]`, whose address and secrets may come from the environment."""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterator

from cronoq_server.config import rules
from cronoq_server.config.certificates import tls_file_problems
from cronoq_server.config.pem import client_context
from cronoq_server.config.sections import Config, PeerTlsConfig, PoolConfig, WebhookConfig
from cronoq_server.config.values import Problem


def webhook_problems(config: Config) -> Iterator[Problem]:
    """What is missing from the pools' webhooks, or contradicts other settings."""
    for index, pool in enumerate(config.pools):
        path, webhook = f"pools[{index}].webhook", pool.webhook
        if webhook.is_set:
            yield from _address_problems(path, webhook)
            yield from _secret_problems(path, webhook)
            yield from _concurrency_problems(path, pool, config)
            yield from tls_file_problems(path, PeerTlsConfig(ca=webhook.ca))
            yield from _environment_problems(path, webhook)
        elif webhook != WebhookConfig():
            yield Problem(f"{path}.url", "must be given, or url_env")


def signing_keys(webhook: WebhookConfig) -> tuple[bytes, ...]:
    """The decoded secrets of a webhook, wherever it has them from.

    Raises:
        ValueError: Its environment variable holds something else.
    """
    if webhook.secrets_env is not None:
        return rules.signing_secrets(os.environ.get(webhook.secrets_env, ""))
    return webhook.secrets or ()


def _address_problems(path: str, webhook: WebhookConfig) -> Iterator[Problem]:
    if webhook.url is not None and webhook.url_env is not None:
        yield Problem(f"{path}.url_env", "can't be given together with url")
        return
    try:
        url = rules.request_url(webhook.address())
    except ValueError as error:
        yield Problem(f"{path}.url_env", f"the environment variable {webhook.url_env} {error}")
        return
    if webhook.ca is not None and not url.lower().startswith("https:"):
        yield Problem(f"{path}.ca", "has no effect, since the address is not https://")


def _environment_problems(path: str, webhook: WebhookConfig) -> Iterator[Problem]:
    """The TLS libraries open the files that these variables name."""
    names = [name for name in ("SSL_CERT_FILE", "SSLKEYLOGFILE") if os.environ.get(name)]
    if not names:
        return
    try:
        if webhook.ca is not None:
            ssl.create_default_context(capath=os.curdir)  # Another check reads its own CA.
        elif webhook.address().lower().startswith("https:"):
            client_context()
        if (webhook.proxy or "").lower().startswith("https:"):
            client_context(for_proxy=True)
    except OSError as error:
        named = " or ".join(f"{name} ({os.environ[name]})" for name in names)
        yield Problem(path, f"can't use the file of the environment variable {named}: {error}")


def _secret_problems(path: str, webhook: WebhookConfig) -> Iterator[Problem]:
    if webhook.secrets is not None and webhook.secrets_env is not None:
        yield Problem(f"{path}.secrets_env", "can't be given together with secrets")
        return
    try:
        keys = signing_keys(webhook)
    except ValueError as error:
        message = f"the environment variable {webhook.secrets_env} {error}"
        yield Problem(f"{path}.secrets_env", message)
        return
    # A chat's incoming webhook checks no signature: its address is its secret.
    if not keys and webhook.body != "payload":
        yield Problem(f"{path}.secrets", f"must be given, or secrets_env; {rules.NEW_SECRET}")


def _concurrency_problems(path: str, pool: PoolConfig, config: Config) -> Iterator[Problem]:
    concurrency = pool.webhook.concurrency
    for name, bound in (
        ("the pool's max", pool.max),
        ("the pool's max_slots_per_worker", pool.max_slots_per_worker),
        ("limits.max_slots_per_worker", config.limits.max_slots_per_worker),
    ):
        if bound is not None and concurrency > bound:
            message = f"must not exceed {name} ({bound}), is {concurrency}"
            yield Problem(f"{path}.concurrency", message)
            return

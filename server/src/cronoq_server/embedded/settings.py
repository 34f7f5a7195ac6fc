"""Pools and stores as a program declares them, and the server configuration they amount to."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cronoq import _embedding as sdk
from cronoq_server import config as configuration
from cronoq_server.assembly import nanoseconds
from cronoq_server.embedded.handlers import Function
from cronoq_server.ha import TermSettings


@dataclass(frozen=True, slots=True)
class Pool:
    """A pool of tasks, and what runs them here.

    Attributes:
        name: Its name.
        handler: A function for all kinds, or one for each kind; None = other processes run them.
        slots: How many attempts may run here at once.
        options: Further keys of `[[pools]]` in the configuration reference.
        prefetch: How many more tasks may wait here for a slot.
    """

    name: str
    handler: Function | Mapping[str, Function] | None = None
    slots: int = 1
    options: Mapping[str, Any] = field(default_factory=dict)
    prefetch: int = 0


@dataclass(frozen=True, slots=True)
class MemoryStore:
    """Keeps state in this process: it ends with the scheduler."""


@dataclass(frozen=True, slots=True)
class SqliteStore:
    """Keeps state in a file that processes of one host can share.

    Attributes:
        path: The file; made if it is not there.
        options: Further keys of `[store]` in the configuration reference.
    """

    path: str | Path
    options: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class PostgresStore:
    """Keeps state in a database that processes of many hosts can share.

    Attributes:
        url: The database, `postgres://…`.
        options: Further keys of `[store]` in the configuration reference.
    """

    url: str = field(repr=False)
    options: Mapping[str, Any] = field(default_factory=dict)


def check_types(pools: Sequence[object], store: object) -> None:
    """Rejects pools and stores of the wrong type, naming the argument."""
    if isinstance(store, str | Path):
        text = "store: a name is not enough; give SqliteStore(path) or PostgresStore(url)"
        raise TypeError(text)
    if store is not None and not isinstance(store, MemoryStore | SqliteStore | PostgresStore):
        missing = [name for name in ("acquire_leadership", "commit") if not hasattr(store, name)]
        if missing:
            kind = type(store).__name__
            raise TypeError(f"store: {kind} is not a store, it lacks {' and '.join(missing)}")
    for index, pool in enumerate(pools):
        if not isinstance(pool, Pool):
            raise TypeError(f"pools[{index}]: must be a Pool, not {type(pool).__name__}")
        if pool.handler is not None and not (hasattr(pool.slots, "__index__") and pool.slots >= 0):
            raise TypeError(f"pools[{index}].slots: must be a whole number, not {pool.slots!r}")
        try:
            sdk.check_prefetch(pool.prefetch)
        except ValueError as error:
            raise ValueError(f"pools[{index}].{error}") from None
        if pool.prefetch and pool.handler is None:
            raise ValueError(f"pools[{index}].prefetch: needs a handler; set it on the workers")


def document(pools: Sequence[Pool], store: object, settings: Mapping[str, Any]) -> dict[str, Any]:
    """The equivalent server configuration."""
    for table, verb in ("outboxes", "relayed"), ("alerts", "submitted"), ("figures", "recorded"):
        if table in settings:
            problem = configuration.Problem(table, f"are {verb} only by cronoq-server")
            raise configuration.ConfigError("scheduler", [problem])
    tables: dict[str, Any] = dict(settings)
    tables["pools"] = [{"name": pool.name, **pool.options} for pool in pools]
    own = dict(tables.get("store", {}))
    if isinstance(store, SqliteStore):
        own |= {"kind": "sqlite", "path": str(store.path), **store.options}
    elif isinstance(store, PostgresStore):
        own |= {"kind": "postgres", "url": store.url, **store.options}
    tables["store"] = own
    return tables


def shared_term(config: configuration.Config) -> TermSettings:
    """Leadership timing for a custom store: the same as for a database."""
    store = config.store
    return TermSettings(
        poll=nanoseconds(store.lock_poll_s),
        keepalive=nanoseconds(store.keepalive_s),
        trust=nanoseconds(store.session_timeout_s - store.keepalive_s),
    )

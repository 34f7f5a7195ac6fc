"""Runs the commands of `cronoq-server`, which `command_line.py` declares.

Exit codes:

    0   served and stopped gracefully, or there was only something to print or check
    1   the server failed, and the log says why; or what was asked for could not be done
    2   the command line or the configuration is wrong, or the system is not supported
    3   an address is in use, or can't be bound
    130 a second signal ended a shutdown that was under way

The server itself is imported only when it is to run, so that `--version` answers at once.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import gc
import io
import os
import select
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from cronoq_server.command_line import read_arguments
from cronoq_server.config import (
    Address,
    Config,
    ConfigError,
    Problem,
    StoreConfig,
    ignored_variables,
    load,
    localized,
    parse,
    pools_outside_file,
    redirect_warnings,
    rules,
    sharding_problems,
    to_toml,
)
from cronoq_server.outbox.schema import install_sql, pin_sql, remove_sql
from cronoq_server.process_memory import fit_address_space, reuse_large_buffers
from cronoq_server.rescue import arguments as rescue_arguments

OK = 0
FAILED = 1
WRONG_CONFIG = 2
ADDRESS_IN_USE = 3

UNSUPPORTED_SYSTEM = "the server runs on Linux and macOS; on Windows, use WSL 2 or a container"

STORE_COMMANDS = ("backup", "copy-store", "raise-epoch", *rescue_arguments.COMMANDS)

FOR_ONE_SHARD = ("serve", *STORE_COMMANDS)
"""Commands that concern one store, and so need a shard's name where there are shards."""

ANNOUNCE_WAIT_S = 1.0


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the command line and returns the exit code.

    Args:
        arguments: Without the program's name; those of the process if not given.
    """
    if os.getpid() == 1:
        # Linux drops a signal to PID 1 unless it has a handler, and the server's own comes later.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    # gRPC would note each failed handshake past our log writer, and stall if stderr is not read.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")
    given = read_arguments(arguments)
    if given.command == "outbox-sql":
        adding = pin_sql(given.relay) if given.pin else install_sql(given.app, given.relay)
        return _print_document(remove_sql() if given.remove else adding)
    if given.command == "dev-certs":
        return _dev_certs(given.path, given.name)
    overrides: list[str] = []
    try:
        config = configured(given, overrides)
        if given.check and config.server.otlp_endpoint is not None:
            from cronoq_server.api.tracing import Tracing  # slow to import

            Tracing.to_collector(config.server.otlp_endpoint, "").close()  # reads the environment
    except ConfigError as error:
        print(error, file=sys.stderr)
        return WRONG_CONFIG
    if given.check or given.command != "serve":  # a server puts these into its log
        for warning in (*ignored_variables(config, os.environ), *overrides):
            print(f"cronoq-server: {warning}", file=sys.stderr)
    if given.check:
        for warning in redirect_warnings(config):
            print(f"cronoq-server: {warning}", file=sys.stderr)
        for path, pool in pools_outside_file(config):
            text = f"{path}: there is no pool {pool!r} in [[pools]], so code must declare it"
            print(f"cronoq-server: {text}", file=sys.stderr)
        print(f"{given.config or 'the default configuration'} is right")
        return OK
    if given.command == "config":
        return _print_document(to_toml(config))
    if given.command == "shards":
        return _shards(config)
    if given.command in STORE_COMMANDS:
        return _on_store(given, config)
    if sys.platform == "win32":
        print(f"cronoq-server: {UNSUPPORTED_SYSTEM}", file=sys.stderr)
        return WRONG_CONFIG
    reread = partial(configured, given, is_reload=True)
    # An early reload would kill the process. It stays pending until the server has its handler.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
    try:
        return _serve(config, reread, overrides, test_clock=given.test_clock)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def configured(
    given: argparse.Namespace, warnings: list[str] | None = None, *, is_reload: bool = False
) -> Config:
    """The configuration with what the command line says on top.

    Raises:
        ConfigError: It has mistakes.
    """
    if given.config is not None:
        config = load(given.config, os.environ, warnings, is_reload=is_reload)
    else:
        config = parse("", "default configuration", os.environ)
    server = config.server
    if given.grpc_addr is not None:
        server = dataclasses.replace(server, grpc_addr=given.grpc_addr)
    if given.http_addr is not None:
        server = dataclasses.replace(server, http_addr=given.http_addr)
    if given.shard is not None:
        server = dataclasses.replace(server, shard=given.shard)
    if given.insecure_no_auth:
        server = dataclasses.replace(server, insecure_no_auth=True)
    store = config.store if given.store is None else _store(config.store, given.store)
    problems = [
        Problem(
            f"server.{name}",
            f"{address} can be reached from other machines and there is no authentication; "
            "listen on 127.0.0.1, give credentials in [auth], or pass --insecure-no-auth",
        )
        for name, address in (("grpc_addr", server.grpc_addr), ("http_addr", server.http_addr))
        if not (server.insecure_no_auth or address.is_loopback or config.auth.is_on)
    ]
    if given.test_clock and store.kind != "memory":
        # Leases and locks of shared stores pass by the time of the machine.
        problems.append(Problem("--test-clock", f"does not go with a {store.kind} store"))
    config = dataclasses.replace(config, server=server, store=store)
    if given.shard is not None or given.store is not None:
        problems += sharding_problems(config)
    is_for_one = given.command in FOR_ONE_SHARD and not given.check
    if config.shards and server.shard is None and is_for_one:
        names = ", ".join(shard.name for shard in config.shards)
        problems.append(Problem("--shard", f"must be given, since there are [[shards]]: {names}"))
    if problems:
        raise ConfigError(str(given.config or "command line"), problems)
    return config


def _store(store: StoreConfig, text: str, flag: str = "--store") -> StoreConfig:
    """The store that a flag names, with everything else as it was configured.

    Raises:
        ConfigError: It names none.
    """
    kind, colon, rest = text.partition(":")
    named: dict[str, str | None] = {"path": None, "url": None, "lock_url": None}
    if text == "memory":
        named["kind"] = "memory"
    elif kind == "sqlite" and rest:
        named |= {"kind": "sqlite", "path": rest}
    elif kind in ("postgres", "postgresql") and rest.startswith("//"):
        try:
            rules.database(text)
        except ValueError as error:
            raise ConfigError("command line", [Problem(flag, str(error))]) from None
        named |= {"kind": "postgres", "url": text, "lock_url": store.lock_url}
    else:
        # What follows the colon may hold a password.
        shown = f"{kind}{colon}{'…' if rest else ''}"
        message = f"must be memory, sqlite:PATH or postgres://…, not {shown}"
        raise ConfigError("command line", [Problem(flag, message)])
    return dataclasses.replace(store, **named)  # type: ignore[arg-type]


def _fill_standard_descriptors() -> None:
    """Opens the null device for closed standard streams: libuv aborts if it gets their numbers."""
    with contextlib.suppress(FileNotFoundError, PermissionError):  # a sandbox may lack the device
        while (descriptor := os.open(os.devnull, os.O_RDWR)) in range(3):
            os.set_inheritable(descriptor, True)
        os.close(descriptor)


def _raise_file_limit() -> None:
    """Each connection needs a file, and a shell's soft limit is often 256 or 1024."""
    if sys.platform != "win32":
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = 65_536 if hard == resource.RLIM_INFINITY else min(hard, 65_536)
        if 0 <= soft < wanted:
            with suppress(OSError, ValueError):  # macOS has a further limit
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _serve(
    config: Config, reread: Callable[[], Config], overrides: list[str], *, test_clock: bool
) -> int:
    _fill_standard_descriptors()
    _raise_file_limit()
    fit_address_space()
    reuse_large_buffers()
    if (path := localized(config).store.path) is not None:
        # A rewrite builds a copy there, and a container's /tmp is often memory. SQLite reads the
        # variable when it is imported.
        os.environ.setdefault("SQLITE_TMPDIR", os.path.dirname(os.path.realpath(path)))
    # Imports create many objects and little garbage, so collecting only delays the start.
    gc.disable()
    from cronoq_server import app
    from cronoq_server.api.addresses import AddressInUse
    from cronoq_server.stores.base import Unusable

    gc.freeze()
    gc.enable()
    # The store's thread needs the GIL after every statement, and would wait 5 ms for a busy loop.
    sys.setswitchinterval(0.001)
    try:
        return app.run(
            config,
            _announce,
            reread=reread,
            overrides=overrides,
            test_clock=test_clock,
        )
    except ConfigError as error:
        print(error, file=sys.stderr)
        return WRONG_CONFIG
    except AddressInUse as error:
        print(f"cronoq-server: {error}", file=sys.stderr)
        return ADDRESS_IN_USE
    except Unusable as error:
        print(f"cronoq-server: the store can't be used: {error}", file=sys.stderr)
        return FAILED


def _announce(address: Address) -> None:
    # With its end in one write: unbuffered, `print` writes the end by itself, and where output and
    # log share a pipe, a line of the log may come between.
    with contextlib.suppress(OSError):  # the log has the address too, and a takeover must not fail
        if not _is_output_stalled():
            _write(f"serving gRPC on {address}\n")


def _is_output_stalled() -> bool:
    """Whether a write would block the event loop, which holds the leadership by now."""
    try:
        return not select.select([], [sys.stdout], [], ANNOUNCE_WAIT_S)[1]
    except OSError, ValueError, TypeError:  # it has no descriptor, or this is Windows
        return False


def _print_document(text: str) -> int:
    try:
        with contextlib.suppress(BrokenPipeError):  # a reader such as `head` has enough
            _write(text)
    except OSError as error:
        print(f"cronoq-server: {error}", file=sys.stderr)
        return FAILED
    return OK


def _write(text: str) -> None:
    """Writes all of a text to standard output, or raises `OSError`.

    Unbuffered, `print` ignores a short write. Buffered, a failed one fails again at exit.
    """
    out = sys.stdout
    if out is not sys.__stdout__ or not out:
        print(text, end="", flush=True)
        return
    out.flush()
    with open(out.fileno(), "w", encoding=out.encoding, errors=out.errors, closefd=False) as file:
        file.write(text)


def _shards(config: Config) -> int:
    if not config.shards:
        print("there are no [[shards]]: one server leads all pools")
        return OK
    import asyncio

    from cronoq_server import shard_table

    print(asyncio.run(shard_table.table(config)))
    return OK


def _on_store(given: argparse.Namespace, config: Config) -> int:
    from cronoq_server import store_commands

    if given.command == "raise-epoch":
        is_done = store_commands.raise_epoch(config, given.above)
    elif given.command in rescue_arguments.COMMANDS:
        is_done = store_commands.rescue(config, given)
    elif given.command == "backup":
        is_done = store_commands.backup(config, given.path)
    else:
        try:
            source = _side(config, "--from", given.source, "sqlite")
            target = _side(config, "--to", given.target, "postgres")
        except ConfigError as error:
            print(error, file=sys.stderr)
            return WRONG_CONFIG
        is_done = store_commands.copy(source, target)
    return OK if is_done else FAILED


def _side(config: Config, flag: str, text: str | None, kind: str) -> Config:
    """The configuration with one side of a copy as its store.

    Raises:
        ConfigError: Neither the flag nor the configuration names a store of this kind.
    """
    store = config.store if text is None else _store(config.store, text, flag)
    if store.kind != kind:
        message = f"must name a {kind} store, unless the configuration does"
        raise ConfigError("command line", [Problem(flag, message)])
    return dataclasses.replace(config, store=store)


def _dev_certs(folder: Path, names: Sequence[str]) -> int:
    from cronoq_server import dev_certs

    try:
        made = dev_certs.make(folder, names)
    except OSError as error:
        print(f"cronoq-server: {error}", file=sys.stderr)
        return FAILED
    print("\n".join(str(file) for file in made))
    print(f"\nFor trying out only: the CA's key lies beside them.\n\n{SNIPPET.format(folder)}")
    return OK


SNIPPET = """\
[server.tls]
cert = "{0}/server.pem"
key = "{0}/server-key.pem"
client_ca = "{0}/ca.pem"       # leave it out to let callers in without a certificate

[[auth.certs]]
dns_name = "client.cronoq.test"
role = "admin\""""

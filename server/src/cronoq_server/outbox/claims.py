"""Keeps a second cluster from relaying an outbox, which would split its rows between two stores.

A relay shows that it is at work with a shared advisory lock, which others read from `pg_locks`.
That needs no table, blocks nobody, and ends with the connection, so a store that is restored or
moved takes over by itself. The key of the lock says:

    16 bits  that it is a claim
    16 bits  when it was made, in ticks of the database's clock
     8 bits  the shard, or 0 without shards
    24 bits  a checksum of where the store is

A pooler or a frozen process keeps a lock after its relay has stopped. So a claim lapses with age,
and a claim of the same store, as after a failover, is no obstacle.
"""

from __future__ import annotations

import os
import secrets
import socket
import time
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final

import asyncpg

from cronoq_server.outbox.errors import InUse
from cronoq_server.outbox.pins import Pin
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores import StoreSettings
from cronoq_server.stores.postgres.hosts import WITHHELD, route_to
from cronoq_server.stores.postgres.session import Connection
from cronoq_server.stores.postgres.url import parse_url

RENEW_EVERY_S: Final = 5.0
TICK_S: Final = 10
VALID_TICKS: Final = 3
GIVE_UP_AFTER_S: Final = 60.0
"""Longer than a claim is valid. A relay that kept trying would take over at the other's restart."""

PREFIX: Final = 0x6371

# One statement, so that a pooler runs it in one session and a frozen client holds up nobody.
_CLAIM: Final = """
DO $$
DECLARE
  own bigint := {claimant};
  tick bigint;
  held record;
BEGIN
  PERFORM pg_advisory_xact_lock({prefix} << 16, 0);
  tick := floor(extract(epoch FROM clock_timestamp()) / {tick_s})::bigint & 65535;
  FOR held IN
    SELECT pid, classid::bigint AS made, objid::bigint AS claimant FROM pg_locks
    WHERE locktype = 'advisory' AND objsubid = 1 AND mode = 'ShareLock'
      AND classid::bigint >> 16 = {prefix}
      AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
  LOOP
    IF held.claimant = own OR (tick - held.made) & 65535 >= {valid_ticks} THEN
      IF held.pid = pg_backend_pid() THEN
        PERFORM pg_advisory_unlock_shared((held.made << 32) | held.claimant);
      END IF;
    ELSIF held.claimant >> 24 IN (0, own >> 24) OR own >> 24 = 0 THEN
      RAISE object_in_use USING MESSAGE = 'cronoq: another cluster relays this outbox',
        DETAIL = coalesce((
          SELECT concat('role ', usename, ' at ' || host(client_addr))
          FROM pg_stat_activity WHERE pid = held.pid
        ), 'unknown role');
    END IF;
  END LOOP;
  PERFORM pg_advisory_lock_shared(({prefix}::bigint << 48) | (tick << 32) | own);
END $$
"""

log = SafeLogger(__name__)


def claimant_of(store: StoreSettings, shard: int | None) -> int:
    """The lower half of the key, for a store that this server leads."""
    if store.postgres is not None:
        target = parse_url(store.postgres.url)
        systems = sorted({instance.system for instance in route_to(target).stores.values()})
        place = [target.place, store.postgres.schema, *systems]
    elif store.sqlite is not None:
        place = [socket.gethostname(), path := os.path.realpath(store.sqlite.path)]
        # Containers of two deployments may have the same host name and path.
        with suppress(OSError, AttributeError):  # Windows has no `statvfs`
            place.append(f"{os.statvfs(path).f_fsid} {Path(path).stat().st_ino}")
    else:
        place = [secrets.token_hex()]
    checksum = blake2b(ascii(place).encode(), digest_size=3).digest()
    return (shard or 0) << 24 | int.from_bytes(checksum)


class Claim:
    """One relay's claim on its outbox."""

    def __init__(self, outbox: str, claimant: int, store_created: str = "") -> None:
        self.pin = Pin(outbox, claimant >> 24, store_created)
        self._outbox = outbox
        self._query = _CLAIM.format(
            claimant=claimant, prefix=PREFIX, tick_s=TICK_S, valid_ticks=VALID_TICKS
        )
        self._held_on: Connection | None = None
        self._renew_at = 0.0
        self._refused_since: float | None = None
        self._final_refusal = ""
        self._has_warned = False

    def try_again(self) -> None:
        """Forgets that it was refused."""
        self._refused_since, self._final_refusal = None, ""

    def check(self) -> None:
        """Raises `InUse` if it has given up."""
        if self._final_refusal:
            raise InUse(self._final_refusal)

    async def hold(self, connection: Connection) -> None:
        """Makes or renews the claim if that is due; raises `InUse` if the outbox is another's."""
        self.check()
        now = time.monotonic()
        if connection is self._held_on and now < self._renew_at:
            return
        # First, so that a cluster which the pin refuses never has a claim.
        is_vacant = await self.pin.is_vacant(connection)
        try:
            await connection.execute(self._query)
        except asyncpg.ObjectInUseError as error:
            other = f"another cluster ({error.detail})"
            if self._refused_since is None:
                self._refused_since = now
            if now - self._refused_since >= GIVE_UP_AFTER_S:
                self._final_refusal = (
                    f"this server has stopped trying, since {other} kept it claimed: remove the "
                    "outbox from one of the two, and reload this server's configuration"
                )
            text = f"{other} has claimed it; the claim of a stopped server lapses by itself"
            raise InUse(self._final_refusal or text) from error
        except WITHHELD as error:
            if not self._has_warned:
                text = "outbox %s cannot be guarded against a second cluster: %s"
                extra = {"action": "outbox_unguarded", "outbox": self._outbox}
                log.warning(text, self._outbox, str(error), extra=extra)
            self._has_warned = True
        if is_vacant:
            await self.pin.take(connection)
        self._held_on, self._renew_at, self._refused_since = connection, now + RENEW_EVERY_S, None

"""Authentication and authorization, shared by all transports.

A transport hands `Authenticator.identify` the caller's credentials, and gets a `Principal` or a
refusal. The transport checks the role with `require`; each call checks the pools that it names with
`require_pools`. Rules a change must keep:

1. Credentials are checked before anything that depends on pools, shards, tasks or leadership.
2. Every invalid credential gets the same error.
3. A named pool that the caller may not use is refused before its existence is checked.
   Tasks, keys and schedules in such pools are looked up within `Principal.pools`, so they appear
   not to exist.
4. Tokens are kept as SHA-256 and compared in constant time; no text here ever holds one.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import StrEnum
from typing import Final

import msgspec

from cronoq_server.config import AuthConfig, CertConfig, TokenConfig, token_digest
from cronoq_server.engine import ErrorReason, Refusal
from cronoq_server.runtime.refusals import Refused
from cronoq_server.safe_logger import SafeLogger

SCHEME: Final = "bearer"

log = SafeLogger(__name__)


class Role(StrEnum):
    """The role of a credential."""

    CLIENT = "client"
    WORKER = "worker"
    METRICS = "metrics"
    VIEWER = "viewer"
    ADMIN = "admin"


class Operation(StrEnum):
    """An operation that needs permission; the value is its display name."""

    SUBMIT = "submit tasks"
    SIGNAL = "send a signal to a task"
    CANCEL = "cancel a task"
    RETRY = "retry a task"
    RESCHEDULE = "reschedule a task"
    DELETE = "delete a task"
    BULK = "change many tasks"
    RELEASE_SEQUENCE = "release a held sequence"
    GET = "look at a task"
    DESCRIBE = "look at a task with its payload"
    LIST_TASKS = "list tasks"
    WAIT = "wait for results"
    WATCH = "watch statuses"
    READ_FEED = "read logs and live output"
    WORK = "run tasks as a worker"
    GET_OUTPUT = "read a parent's output or a journal as a worker"
    SNAPSHOT = "take a snapshot"
    METRICS = "read metrics"
    LIST_WORKERS = "list workers"
    LIST_POOLS = "list pools"
    LIST_RESOURCES = "list resources"
    LIST_SCHEDULES = "list schedules"
    GET_SCHEDULE = "look at a schedule with its template"
    PREVIEW_SCHEDULE = "preview a schedule"
    PUT_SCHEDULE = "put a schedule"
    REMOVE_SCHEDULE = "remove a schedule"
    PAUSE_SCHEDULE = "pause or resume a schedule"
    TRIGGER_SCHEDULE = "trigger a schedule"
    BACKFILL_SCHEDULE = "backfill a schedule"
    PAUSE_POOL = "pause or resume a pool"
    READ_KINDS = "list kinds, with their options and schemas"
    DECLARE_KINDS = "declare kinds"
    PAUSE_KIND = "pause or resume a kind"
    REMOVE_KIND = "remove a kind"
    DECLARE_CAPACITY = "declare pools and resources"
    SET_RESOURCE = "resize a resource"
    OUTBOXES = "inspect outboxes, retry or drop refused rows"
    SCRUB = "scrub deleted data from the disk"
    PROFILE = "take a profile of the process"
    MOVE_CLOCK = "move the test clock"


TASK_OPERATIONS: Final = frozenset(
    {
        Operation.SUBMIT,
        Operation.SIGNAL,
        Operation.CANCEL,
        Operation.RETRY,
        Operation.RESCHEDULE,
        Operation.DELETE,
        Operation.BULK,
        Operation.RELEASE_SEQUENCE,
        Operation.GET,
        Operation.DESCRIBE,
        Operation.LIST_TASKS,
        Operation.WAIT,
        Operation.WATCH,
        Operation.READ_FEED,
        Operation.READ_KINDS,
    }
)
MONITORING: Final = frozenset(
    {
        Operation.SNAPSHOT,
        Operation.METRICS,
        Operation.LIST_WORKERS,
        Operation.LIST_POOLS,
        Operation.LIST_RESOURCES,
        Operation.LIST_SCHEDULES,
    }
)
INSPECTION: Final = frozenset(
    {
        Operation.GET,
        Operation.DESCRIBE,
        Operation.LIST_TASKS,
        Operation.WAIT,
        Operation.WATCH,
        Operation.READ_FEED,
        Operation.READ_KINDS,
        Operation.GET_SCHEDULE,
        Operation.PREVIEW_SCHEDULE,
    }
)
PERMISSIONS: Final[Mapping[Role, frozenset[Operation]]] = {
    Role.CLIENT: TASK_OPERATIONS,
    Role.WORKER: frozenset({Operation.WORK, Operation.GET_OUTPUT, Operation.DECLARE_KINDS}),
    Role.METRICS: MONITORING,
    Role.VIEWER: MONITORING | INSPECTION,
    Role.ADMIN: frozenset(Operation),
}
"""The permission matrix, from which the documentation's table and the tests are generated."""

SHARED: Final = frozenset(
    {Operation.SET_RESOURCE, Operation.DECLARE_CAPACITY, Operation.OUTBOXES, Operation.SCRUB}
)
"""Operations that affect all pools, and so need a credential without a pool restriction."""


class Principal(msgspec.Struct, frozen=True):
    """An authenticated caller and its permissions.

    Attributes:
        name: What the credential is called; worker sessions are bound to it, and the audit log
            names it.
        role: Its role.
        pools: Pools it may use; None = all.
        labels: Labels that its workers may claim, each with its values; None = any.
        tenant: The tenant whose tasks it is limited to; None = none.
        by_certificate: Whether it used a certificate: such a caller has no token to pass on.
        subtask_pools: Pools besides a task's own in which its workers may start subtasks.
        hide_contents: Whether payloads, outputs and logs are withheld from it.
        credential_id: Tells apart credentials that share a name, as during a rotation.
    """

    name: str
    role: Role = Role.ADMIN
    pools: frozenset[str] | None = None
    labels: Mapping[str, frozenset[str]] | None = None
    tenant: str | None = None
    by_certificate: bool = False
    subtask_pools: frozenset[str] = frozenset()
    hide_contents: bool = False
    credential_id: str = ""

    def may_use(self, pool: str) -> bool:
        """Whether the credential covers a pool, existing or not."""
        return self.pools is None or pool in self.pools

    def may_start_subtask_in(self, pool: str) -> bool:
        """Whether its workers may start subtasks in a pool that they do not serve."""
        may_submit = Operation.SUBMIT in PERMISSIONS[self.role]
        return pool in self.subtask_pools or (may_submit and self.may_use(pool))


ANONYMOUS: Final = Principal("anonymous")
"""Everybody, on a server without authentication."""

UNAUTHENTICATED: Final = Refusal(
    ErrorReason.UNAUTHENTICATED,
    "no valid credential: send 'authorization: Bearer TOKEN', or a client certificate",
)

_CHANGED: Final = Refusal(ErrorReason.STOPPING, "the credential's settings have changed; reconnect")
"""Ends a call whose credential is still valid, with a reason that every released SDK retries."""


class Authenticator:
    """Holds the current credentials; `replace` swaps them atomically."""

    def __init__(self, config: AuthConfig) -> None:
        self._tokens: tuple[tuple[bytes, Principal], ...] = ()
        self._certificates: dict[str, Principal] = {}
        self._by_id: dict[str, Principal] = {}
        self._is_on = False
        self._streams: dict[object, tuple[Principal, asyncio.Task[object]]] = {}
        self.replace(config)

    @property
    def is_on(self) -> bool:
        """Whether authentication is enabled."""
        return self._is_on

    def replace(self, config: AuthConfig) -> None:
        """Applies new credentials.

        Streams whose credential was removed or changed are revoked; other calls use `recheck`.
        """
        tokens = []
        for token in config.tokens:
            digest = token_digest(token)
            assert digest is not None, "the configuration has been checked"
            tokens.append((digest, _principal(token, _token_name(digest))))
        self._tokens = tuple(tokens)
        self._certificates = {
            cert.dns_name: _principal(cert, f"cert-{cert.dns_name}") for cert in config.certs
        }
        self._is_on = config.is_on
        known = self._principals() if self._is_on else [ANONYMOUS]
        self._by_id = {who.credential_id: who for who in known}
        for stream, (who, task) in list(self._streams.items()):
            if who not in known:
                del self._streams[stream]
                task.cancel()

    def _principals(self) -> list[Principal]:
        return [*(principal for _, principal in self._tokens), *self._certificates.values()]

    def recheck(self, who: Principal) -> None:
        """Checks a caller again after a wait.

        Raises:
            Refused: Its credential was removed or changed since `identify`.
        """
        current = self._by_id.get(who.credential_id)
        if current != who:
            raise Refused(UNAUTHENTICATED if current is None else _CHANGED)

    @contextmanager
    def until_revoked(self, who: Principal) -> Iterator[None]:
        """Guards the stream that the current task serves; a revocation raises `Refused` in it."""
        task = asyncio.current_task()
        assert task is not None
        stream = object()
        self._streams[stream] = who, task
        try:
            yield
        except asyncio.CancelledError:
            if stream in self._streams:  # cancelled for another reason
                raise
            task.uncancel()
            extra = {"action": "stream_revoked", "who": who.name}
            if who.credential_id in self._by_id:
                log.info("a stream of %s ended: its credential was changed", who.name, extra=extra)
                raise Refused(_CHANGED) from None
            log.info("a stream of %s ended: its credential was revoked", who.name, extra=extra)
            raise Refused(UNAUTHENTICATED) from None
        finally:
            self._streams.pop(stream, None)

    def identify(
        self, authorization: str | None, certificate_names: Iterable[str] = ()
    ) -> Principal:
        """Authenticates a caller.

        Args:
            authorization: The header or metadata of that name; None = there is none.
            certificate_names: The DNS names in a client certificate that has been verified.

        Raises:
            Refused: There is no valid credential. A wrong token is refused even with a valid
                certificate.
        """
        if not self._is_on:
            return ANONYMOUS
        if authorization is not None:
            found = self._by_token(authorization)
        else:
            found = self._by_certificate(certificate_names)
        if found is None:
            raise Refused(UNAUTHENTICATED)
        return found

    def _by_token(self, authorization: str) -> Principal | None:
        scheme, _, token = authorization.partition(" ")
        if scheme.lower() != SCHEME:
            return None
        given = hashlib.sha256(token.strip().encode(errors="surrogateescape")).digest()
        found = None
        for digest, principal in self._tokens:  # all of them, so that time tells nothing
            if hmac.compare_digest(digest, given):
                found = principal
        return found

    def _by_certificate(self, names: Iterable[str]) -> Principal | None:
        for name in names:
            found = self._certificates.get(name.lower())
            if found is not None:
                return found
        return None


def _token_name(digest: bytes) -> str:
    """A stable name for an unnamed token, from which the token cannot be recovered."""
    return f"token-{hashlib.sha256(digest).hexdigest()[:12]}"


def _principal(credential: TokenConfig | CertConfig, credential_id: str) -> Principal:
    labels = credential.labels
    return Principal(
        credential.name or credential_id,
        Role(credential.role),
        credential.pools,
        None if labels is None else {label: frozenset(values) for label, values in labels},
        credential.tenant,
        by_certificate=isinstance(credential, CertConfig),
        subtask_pools=credential.subtask_pools or frozenset(),
        hide_contents=bool(credential.hide_contents),
        credential_id=credential_id,
    )


def require(who: Principal, operation: Operation) -> None:
    """Checks that a caller may perform an operation.

    Raises:
        Refused: The role is not enough, or the operation affects pools that are not theirs.
    """
    if operation not in PERMISSIONS[who.role]:
        text = f"the role {who.role} may not {operation}"
        raise Refused(Refusal(ErrorReason.ROLE_NOT_ALLOWED, text, (("role", str(who.role)),)))
    if who.hide_contents and operation is Operation.READ_FEED:
        text = f"this credential has hide_contents, and may not {operation}"
        raise Refused(Refusal(ErrorReason.ROLE_NOT_ALLOWED, text, (("role", str(who.role)),)))
    if who.pools is not None and operation in SHARED:
        text = f"this credential is limited to some pools, and may not {operation} of all"
        raise Refused(Refusal(ErrorReason.POOL_NOT_ALLOWED, text))


def require_pools(who: Principal, *pools: str) -> None:
    """Checks that a caller may use every pool that is named.

    Raises:
        Refused: One of them is not theirs.
    """
    for pool in pools:
        if not who.may_use(pool):
            raise Refused(pool_not_allowed(pool))


def pool_not_allowed(pool: str) -> Refusal:
    """The refusal of a pool that a credential does not cover."""
    text = f"pool: this credential may not use pool {pool!r}"
    return Refusal(ErrorReason.POOL_NOT_ALLOWED, text, (("pool", pool),))


def require_labels(who: Principal, labels: Sequence[tuple[str, str]]) -> None:
    """Checks that a worker may claim what it claims.

    Raises:
        Refused: One of the labels, or its value, is not among those of its credential.
    """
    if who.labels is None:
        return
    for label, value in labels:
        if value not in who.labels.get(label, ()):
            text = f"register.labels: this credential may not claim {label}={value}"
            raise Refused(Refusal(ErrorReason.LABEL_NOT_ALLOWED, text, (("label", label),)))

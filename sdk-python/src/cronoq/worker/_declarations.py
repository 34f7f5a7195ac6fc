"""What a worker declares when it registers, and its one warning if that fails (WP-97)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from cronoq._proto import admin_pb2, kinds_pb2, workers_pb2
from cronoq._safe_logger import SafeLogger
from cronoq.errors import CronoqError
from cronoq.kinds import KindSpec
from cronoq.options import MESSAGE_ROOM
from cronoq.transport._kinds import DECLARATIONS_SINCE, write_kind

logger = SafeLogger("cronoq.worker")

DEFAULT_POOL = "default"


class Definition(NamedTuple):
    """A typed definition that a worker handles; schemas are derived only if it is declared.

    Attributes:
        unstoppable_kind: Its kind, if it has a timeout and is a plain function.
    """

    pool: str
    declaration: Callable[[], KindSpec]
    unstoppable_kind: str = ""


def is_of_pool(definition_pool: str, worker_pool: str) -> bool:
    """A definition that names no pool belongs to each pool that handles it."""
    return definition_pool in ("", worker_pool or DEFAULT_POOL)


def warn_of_unstoppable(definitions: Iterable[Definition], pool: str) -> None:
    """Warns of the timeouts that a worker without child processes cannot enforce."""
    kinds = [one.unstoppable_kind for one in definitions if is_of_pool(one.pool, pool)]
    if named := ", ".join(filter(None, kinds)):
        logger.warning(
            "a timeout cannot stop the plain functions of %s, which run on after their attempt has "
            "failed; use --processes, make them async, or poll attempt.is_cancelled",
            named,
        )


class Declarations:
    """The declarations of one start of a worker. Only the connection's thread changes them."""

    def __init__(
        self,
        definitions: Iterable[Definition] = (),
        pool: str = "",
        schedules: Iterable[admin_pb2.RecurringRequest] = (),
    ) -> None:
        self._schedules = list(schedules)
        self._messages: list[kinds_pb2.KindDeclaration] = []
        self._problems: list[str] = []
        self._has_registered = self._has_warned = False
        for definition in definitions:
            if is_of_pool(definition.pool, pool):
                try:
                    self._messages.append(write_kind(definition.declaration()))
                except CronoqError as error:
                    self._problems.append(str(error))

    def fill(self, register: workers_pb2.Register) -> None:
        """Adds the declarations to the first message of a stream."""
        register.declarations.extend(self._messages)
        register.schedule_declarations.extend(self._schedules)
        register.reconnect = self._has_registered

    def registered(self, answer: workers_pb2.Registered) -> None:
        """Takes the server's acceptance of the worker."""
        self._has_registered = True
        refused = [f"kind {one.name!r}: {one.message}" for one in answer.refused_declarations]
        if self._messages and answer.protocol_version < DECLARATIONS_SINCE:
            refused = [self._for_all("the server is too old to store kinds")]
        problems = [*self._problems, *refused]
        if problems and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "declaring failed, so other programs' tasks may lack this worker's options: %s",
                "; ".join(problems),
            )

    def exhausted(self) -> None:
        """A stream ended before `Registered` as one does whose first message is too large."""
        size = sum(message.ByteSize() for message in self._messages)
        schedules_size = sum(message.ByteSize() for message in self._schedules)
        if schedules_size and size + schedules_size > MESSAGE_ROOM:
            self._problems.append("the schedules exceed the message limit, and are not restored")
            self._schedules = []
        elif size > MESSAGE_ROOM:  # Every server takes smaller ones.
            problem = f"the declarations ({size} bytes) exceed the message limit"
            self._problems.append(self._for_all(problem))
            self._messages = []

    def _for_all(self, problem: str) -> str:
        """Adds the kinds' names to a problem that concerns them all."""
        names = ", ".join(message.name for message in self._messages)
        return f"{problem} (not declared: {names})"

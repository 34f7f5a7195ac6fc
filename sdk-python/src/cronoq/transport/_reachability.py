"""Logs an outage once when it begins and once when it ends, however many tries lie between."""

from __future__ import annotations

import re
import time

from cronoq._safe_logger import SafeLogger

# A failover or a dropped idle connection is over by then, and not worth a warning.
GRACE_S = 1.0
# A connection attempt without any answer is reported after this long, before it times out.
NO_ANSWER_S = 3.0
NO_ANSWER = "no answer"

_GRPC_PREFIX = re.compile(r"^failed to connect to all addresses; last error: (\w+: ?)?(ipv\S+: )?")


class Reachability:
    """Whether a client or worker gets through to a server.

    Attributes:
        outage: The endpoint and cause that were logged; empty if there is no outage.
    """

    def __init__(self, logger: SafeLogger) -> None:
        self._logger = logger
        self._failing_since: float | None = None
        self.outage = ""

    @property
    def is_failing(self) -> bool:
        """Whether the last try failed."""
        return self._failing_since is not None

    def failed(self, endpoint: str, cause: str, *, may_be_brief: bool = False) -> None:
        """Notes a failed try."""
        now = time.monotonic()
        since = self._failing_since = self._failing_since or now
        outage = f"cannot reach {endpoint}: {_GRPC_PREFIX.sub('', cause)}"
        if not self.outage and (not may_be_brief or now - since >= GRACE_S):
            self.outage = outage
            self._logger.warning("%s; retrying", outage)

    def reached(self, endpoint: str) -> bool:
        """Notes an answer; returns whether that was logged as the end of an outage."""
        self._failing_since = None
        outage, self.outage = self.outage, ""
        if outage:
            self._logger.warning("connected to %s", endpoint)
        return bool(outage)

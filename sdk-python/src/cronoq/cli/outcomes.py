"""Tracks the changes of a command that were sent and whose outcome is unknown."""

from __future__ import annotations

from typing import Any

from cronoq.errors import CronoqError, DeadlineError, InternalError, UnavailableError

_READS = ("Get", "List", "Describe", "Poll", "Preview", "Read", "Snapshot", "Wait")
"""Prefixes of the calls that change nothing."""


def is_outcome_unknown(error: BaseException) -> bool:
    """Whether a call that ended with this error may have taken effect."""
    if not isinstance(error, CronoqError):
        return True  # it was interrupted
    if error.executed is False or error.details.get("executed") == "false":
        return False
    return isinstance(error, UnavailableError | DeadlineError | InternalError)


class UnconfirmedChanges:
    """Follows every try, since a command's last error may be that of a read or a refused retry."""

    def __init__(self) -> None:
        self.requests: list[Any] = []
        self.has_confirmed_any = False

    def observe(self, method: str, request: Any, error: BaseException | None) -> None:
        """Notes the end of one try."""
        options = getattr(request, "matching", request)  # DropOutbox has `dry_run` there
        if method.startswith(_READS) or getattr(options, "dry_run", False):
            return
        if error is None:
            self.has_confirmed_any = True
            self.requests = [other for other in self.requests if other != request]
        elif is_outcome_unknown(error):
            self.requests.append(request)

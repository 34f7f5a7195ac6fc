"""Names running steps in the records of others, in case they leave no record (WP-81)."""

from __future__ import annotations

SIBLING_BYTES_MAX = 8 * 1024  # A server keeps no more.


class Siblings:
    """The steps of one attempt that no record has named. Used under the journal's lock.

    In a `gather`, a step that never awaits is recorded before the next one begins. Records leave
    in the loop's next turn, so the oldest one since the last receipt takes such names too.
    """

    __slots__ = ("_pending", "_room", "_unnamed")

    def __init__(self) -> None:
        self._unnamed: dict[str, None] = {}
        self._pending: list[str] | None = None
        self._room = 0

    def note_begun(self, step: str) -> None:
        """A step's function is about to run."""
        self._unnamed[step] = None  # The pending record may have left already.
        if self._pending is not None:
            self._room -= len(step.encode()) + 1
            if self._room >= 0:
                self._pending.append(step)

    def take(self, step: str) -> list[str]:
        """The names for this step's record. The list may grow until the next receipt."""
        self._unnamed.pop(step, None)
        names, room = [], SIBLING_BYTES_MAX
        for name in self._unnamed:
            if (room := room - len(name.encode()) - 1) < 0:
                break
            names.append(name)
        for name in names:
            del self._unnamed[name]
        if not self._unnamed:
            self._unnamed.clear()  # Iteration would still pass the deleted entries.
        if self._pending is None:
            self._pending, self._room = names, room
        return names

    def note_receipt(self) -> None:
        """Steps that begin from now on may depend on the pending record."""
        self._pending = None

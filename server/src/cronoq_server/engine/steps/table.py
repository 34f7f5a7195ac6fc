"""The table of journals, and of the subtasks and handlers that their tasks wait for."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.mutations import JournalState, OpenWait
from cronoq_server.engine.steps.cache import JournalCache
from cronoq_server.engine.steps.journal import Journal


class Steps:
    """Kept beside the tasks, so that those without a journal take no memory for it.

    Attributes:
        journals: Of live tasks, by id.
        subtasks: The starter that waits for each subtask, and its wait.
        awaited: The guardian of each abandoned subtask that compensates.
        lingering: How many aborted handlers each guardian waits for.
        cache: The rows of small journals.
    """

    def __init__(self) -> None:
        self._journals: dict[int, Journal] = {}
        self._subtasks: dict[int, tuple[Task, OpenWait]] = {}
        self._awaited: dict[int, Task] = {}
        self._lingering: dict[int, int] = {}
        self._reads = 0
        self.journals: Final[Mapping[int, Journal]] = self._journals
        self.subtasks: Final[Mapping[int, tuple[Task, OpenWait]]] = self._subtasks
        self.awaited: Final[Mapping[int, Task]] = self._awaited
        self.lingering: Final[Mapping[int, int]] = self._lingering
        self.cache: Final = JournalCache()

    def journal(self, task: Task) -> Journal:
        """The journal of a task, which gets an empty one if it has none."""
        journal = self._journals.get(task.id)
        if journal is None:
            journal = self._journals[task.id] = Journal()
        return journal

    def restore(self, task: Task, stored: JournalState) -> Journal:
        """Gives a task its stored journal back."""
        journal = self._journals[task.id] = Journal.restored(stored)
        self._subtasks.update((wait.subtask, (task, wait)) for wait in stored.waits if wait.subtask)
        self._awaited.update(dict.fromkeys(stored.awaited, task))
        return journal

    def remove(self, task: Task) -> Journal:
        """Removes and returns the journal of a task that has ended."""
        self.cache.discard(task.id)
        return self._journals.pop(task.id)

    def next_read(self) -> int:
        """The number of a new read of a journal."""
        self._reads += 1
        return self._reads

    def link(self, starter: Task, wait: OpenWait) -> None:
        """Makes a starter wait for a subtask."""
        self._subtasks[wait.subtask] = (starter, wait)

    def unlink(self, subtask: int) -> bool:
        """Ends the wait for a subtask; returns whether there was one."""
        return self._subtasks.pop(subtask, None) is not None

    def await_subtask(self, guardian: Task, subtask: int) -> None:
        """Makes a guardian wait until an abandoned subtask has compensated."""
        journal = self._journals[guardian.id]
        if journal.awaited is None:
            journal.awaited = {}
        journal.awaited[subtask] = None
        self._awaited[subtask] = guardian

    def release_subtask(self, subtask: int) -> Task:
        """Ends the wait for an abandoned subtask; returns its guardian."""
        guardian = self._awaited.pop(subtask)
        awaited = self._journals[guardian.id].awaited
        assert awaited is not None
        del awaited[subtask]
        return guardian

    def count_handler(self, guardian: int, change: int) -> None:
        """Notes that a guardian waits for one aborted handler more (1) or less (-1)."""
        self._lingering[guardian] = self._lingering.get(guardian, 0) + change
        if not self._lingering[guardian]:
            del self._lingering[guardian]

    def close(self) -> None:
        """Drops all journals."""
        for table in (self._journals, self._subtasks, self._awaited):
            table.clear()

"""Holds free slots for tasks with a fixed start.

A hold reserves one suitable free slot, at once or as soon as there is one. If its session goes or
loses the slot, the hold waits for the next one. Holds that wait are served by their starts, then
in the order in which they were asked for, before anything is dispatched.

This module does not know when a hold begins or ends: the engine says so.
"""

from __future__ import annotations

from bisect import insort
from itertools import islice

from cronoq_server.engine.placement.waiting import WaitingTask
from cronoq_server.engine.placement.worker_index import HELD_BIT, SessionSlots, WorkerIndex


class Hold:
    """One task's claim on a slot; `session` is None while there is no slot for it."""

    __slots__ = ("order", "session", "task")

    def __init__(self, number: int, task: WaitingTask) -> None:
        self.order = (task.hold_order, number)
        self.task = task
        self.session: SessionSlots | None = None


class Holds:
    """The holds of one pool."""

    __slots__ = ("_numbers", "_waiting", "_workers", "by_task")

    def __init__(self, workers: WorkerIndex) -> None:
        self._workers = workers
        self.by_task: dict[int, Hold] = {}
        self._waiting: list[Hold] = []
        self._numbers = 0

    def __len__(self) -> int:
        return len(self.by_task)

    def __contains__(self, task: WaitingTask) -> bool:
        return task.id in self.by_task

    @property
    def held(self) -> int:
        """How many slots are kept now."""
        return len(self.by_task) - len(self._waiting)

    def session_for(self, task: WaitingTask) -> SessionSlots | None:
        """Returns the session that keeps a slot for a task."""
        hold = self.by_task.get(task.id)
        return None if hold is None else hold.session

    def keep_any_of(self, fits: int) -> bool:
        """Returns whether a slot is held at a session of these profiles."""
        sessions = filter(None, (hold.session for hold in self.by_task.values()))
        return any(session.profile.bit & fits for session in islice(sessions, self.held))

    def could_use(self, session: SessionSlots) -> bool:
        """Returns whether a session keeps a slot for a hold, or may have to."""
        bit = session.profile.bit
        return any(hold.task.demand.fits & bit for hold in self.by_task.values())

    def add(self, task: WaitingTask) -> None:
        """Asks for a slot; `serve` gives it."""
        assert task.id not in self.by_task, task.id
        self._numbers += 1
        hold = Hold(self._numbers, task)
        self.by_task[task.id] = hold
        insort(self._waiting, hold, key=lambda each: each.order)

    def drop(self, task: WaitingTask) -> bool:
        """Ends the hold of a task; returns True if a slot became free for others."""
        hold = self.by_task.pop(task.id, None)
        if hold is None:
            return False
        session = hold.session
        if session is None:
            self._waiting.remove(hold)
            return False
        session.held -= 1
        return self._workers.set_free(session, session.free + 1)

    def consume(self, task: WaitingTask) -> SessionSlots:
        """Ends a hold whose slot its task takes now."""
        hold = self.by_task.pop(task.id)
        session = hold.session
        assert session is not None
        session.held -= 1
        return session

    def serve(self, room: int | None) -> list[WaitingTask]:
        """Keeps up to `room` free slots for waiting holds; returns the tasks that have one now."""
        served: list[WaitingTask] = []
        if self._waiting and room != 0 and self._workers.free != HELD_BIT:
            unserved = []
            for hold in self._waiting:
                demand = hold.task.demand
                if demand.fits & self._workers.free and (room is None or len(served) < room):
                    session = self._workers.take(demand.fits)
                    session.held += 1
                    hold.session = session
                    served.append(hold.task)
                else:
                    unserved.append(hold)
            self._waiting = unserved
        return served

    def suspend(self, kind: str) -> list[WaitingTask]:
        """Frees the slots held for a kind; its holds wait again. Returns the tasks that had one."""
        return self._free([hold for hold in self.by_task.values() if hold.task.demand.kind == kind])

    def suspend_newest(self, count: int) -> list[WaitingTask]:
        """Like `suspend`, for the newest holds that have a slot."""
        return self._free([hold for hold in self.by_task.values() if hold.session][-count:])

    def _free(self, holds: list[Hold]) -> list[WaitingTask]:
        lost = []
        for hold in holds:
            if (session := hold.session) is not None:
                hold.session = None
                session.held -= 1
                self._workers.set_free(session, session.free + 1)
                self._waiting.append(hold)
                lost.append(hold.task)
        self._waiting.sort(key=lambda hold: hold.order)
        return lost

    def lose(self, session: SessionSlots, slots: int) -> list[WaitingTask]:
        """Releases a session's newest holds until at most `slots` are left.

        Returns:
            The tasks that lost their slot and wait for another one.
        """
        lost = []
        if session.held > slots:
            at_session = [hold for hold in self.by_task.values() if hold.session is session]
            for hold in at_session[slots:]:
                hold.session = None
                session.held -= 1
                self._waiting.append(hold)
                lost.append(hold.task)
            self._waiting.sort(key=lambda hold: hold.order)
        return lost

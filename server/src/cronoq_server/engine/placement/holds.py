"""Holds free slots for tasks with a fixed start.

A hold reserves one suitable free slot, at once or as soon as there is one. If its session goes or
loses the slot, the hold waits for the next one. Holds that wait are served by their starts, then
in the order in which they were asked for, before anything is dispatched.

This module does not know when a hold begins or ends: the engine says so.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from itertools import islice

from cronoq_server.engine.placement.gates import Demand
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

    __slots__ = ("_demands", "_numbers", "_waiting", "_workers", "by_task")

    def __init__(self, workers: WorkerIndex) -> None:
        self._workers = workers
        self.by_task: dict[int, Hold] = {}
        self._waiting: list[Hold] = []
        self._demands: Counter[Demand] = Counter()  # of the waiting holds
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
        """Asks for a slot; `serve` gives it. The task keeps its demand until the hold ends."""
        assert task.id not in self.by_task, task.id
        self._numbers += 1
        hold = Hold(self._numbers, task)
        self.by_task[task.id] = hold
        self._wait(hold)

    def _wait(self, hold: Hold) -> None:
        insort(self._waiting, hold, key=lambda each: each.order)
        self._demands[hold.task.demand] += 1

    def _stop_waiting(self, index: int) -> Hold:
        hold = self._waiting.pop(index)
        demand = hold.task.demand
        self._demands[demand] -= 1
        if not self._demands[demand]:
            del self._demands[demand]
        return hold

    def drop(self, task: WaitingTask) -> bool:
        """Ends the hold of a task; returns True if a slot became free for others."""
        hold = self.by_task.pop(task.id, None)
        if hold is None:
            return False
        session = hold.session
        if session is None:
            self._stop_waiting(bisect_left(self._waiting, hold.order, key=lambda each: each.order))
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
        index = 0
        while self._waiting and (room is None or len(served) < room):
            free = self._workers.free
            if free == HELD_BIT or not any(demand.fits & free for demand in self._demands):
                break
            while not self._waiting[index].task.demand.fits & free:
                index += 1
            hold = self._stop_waiting(index)
            hold.session = self._workers.take(hold.task.demand.fits)
            hold.session.held += 1
            served.append(hold.task)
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
                self._wait(hold)
                lost.append(hold.task)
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
                self._wait(hold)
                lost.append(hold.task)
        return lost

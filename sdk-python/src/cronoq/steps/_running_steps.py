"""Tracks the steps that an attempt is running, so that failures can wait for them (WP-53)."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import threading
import time
import weakref
from collections.abc import Callable, Iterator

from cronoq.transport._connection import post

# Turns of the loop in which the failure of an asyncio task passes through nested task groups.
PROPAGATION_TURNS = 32
# How long a test driver waits for running steps, which may themselves wait for a later one.
REPLAY_WAIT_S = 1.0
# The same on an event loop, in turns. They stand for the wait for a receipt.
REPLAY_WAIT_TURNS = 128

Wake = Callable[[], None]


class RunningStep:
    """One call of a step's function, from its start until its record is durable."""

    def __init__(self, steps: RunningSteps, name: str, timeout_s: float | None) -> None:
        self.steps = steps
        self.name = name
        self.timeout_s = timeout_s
        self.began_at = time.monotonic()
        self.tries = 0  # Number of this try, if the step has its own retry policy.
        self.is_last_try = False
        self.confirmed_before = 0
        self.task: asyncio.Task[object] | None = None
        self.past_cancels = 0  # Those that its task had caught before, and still counts.
        self.keys_taken_elsewhere = 0  # Calls of `idempotency_key()` in other asyncio tasks.
        self.receipt: asyncio.Future[None] | threading.Event | None = None
        # What its caller awaits after an excused cancellation, which no task group sends twice.
        self.excused_wait: asyncio.Future[None] | None = None
        self.on_end: tuple[Wake, ...] = ()
        self.is_cancelled = self.has_expired = False
        self._signal: threading.Event | None = None

    @property
    def has_timed_out(self) -> bool:
        """Whether its timeout has passed."""
        if self.timeout_s is not None and not self.has_expired:
            self.has_expired = time.monotonic() - self.began_at >= self.timeout_s
        return self.has_expired

    @property
    def is_task_cancelled(self) -> bool:
        """Whether a cancellation of its asyncio task was meant for this step."""
        return self.task is not None and self.task.cancelling() > self.past_cancels

    def wake(self) -> None:
        """Ends the wait for the receipt, if there is one; callable from any thread."""
        receipt = self.receipt
        if isinstance(receipt, threading.Event):
            receipt.set()
        elif receipt is not None:
            _resolve(receipt)

    def cancel(self) -> None:
        """Asks a function in a thread to stop."""
        self.is_cancelled = True
        if self._signal is not None:
            self._signal.set()

    def wait_cancelled(self, timeout: float | None) -> bool:
        """Waits until the function should stop."""
        with self.steps.lock:
            signal = self._signal = self._signal or threading.Event()
        if self.is_cancelled:
            return True
        if self.timeout_s is not None:
            left = self.began_at + self.timeout_s - time.monotonic()
            if timeout is None or left <= timeout:
                signal.wait(min(max(left, 0), threading.TIMEOUT_MAX))
                self.has_expired |= not signal.is_set()
                return True
        return signal.wait(timeout)


INSIDE: contextvars.ContextVar[RunningStep | None] = contextvars.ContextVar(
    "cronoq_inside_step", default=None
)
_RECEIVED: contextvars.ContextVar[object] = contextvars.ContextVar(
    "cronoq_received_failure", default=None
)
_WATCHERS: contextvars.ContextVar[tuple[list[None], ...]] = contextvars.ContextVar(
    "cronoq_call_watchers", default=()
)


@contextlib.contextmanager
def watching_calls() -> Iterator[list[None]]:
    """Yields a list that grows with each journal call of the block, or of tasks that it starts."""
    calls: list[None] = []
    token = _WATCHERS.set((*_WATCHERS.get(), calls))
    try:
        yield calls
    finally:
        _WATCHERS.reset(token)


class RunningSteps:
    """The running steps of one attempt. Used from the event loop and from threads."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.by_name: dict[str, RunningStep] = {}
        self.is_replay_due = False  # Set by a test driver.
        self.begun_this_turn: set[str] | None = None  # Kept only for a test driver.
        self._is_replay_overdue = False
        self._on_idle: set[Wake] = set()
        # With its receiver, whose exception would keep the handler's variables alive.
        self._propagating: dict[object, weakref.ref[asyncio.Task[object]]] = {}

    @property
    def current(self) -> RunningStep | None:
        """The step whose function the caller is in."""
        step = INSIDE.get()
        return step if step is not None and step.steps is self else None

    def end(self, step: RunningStep) -> None:
        """Removes a step."""
        with self.lock:
            del self.by_name[step.name]
            step.task = step.receipt = None
            for wake in step.on_end:
                wake()
            while self._on_idle and not self.by_name:
                self._on_idle.pop()()

    async def ended(self, step: RunningStep) -> None:
        """Returns once this step no longer runs."""
        future, wake = waker()
        with self.lock:
            if self.by_name.get(step.name) is not step:
                return
            step.on_end += (wake,)
        await future

    def interrupt(self) -> None:
        """The attempt was asked to stop: no receipt is waited for, and no cancellation excused."""
        for step in self.by_name.copy().values():
            step.cancel()
            step.wake()
            if (wait := step.excused_wait) is not None:
                post(wait.get_loop(), wait.cancel)

    def cancel_tasks(self) -> None:
        """Cancels the steps on an event loop that no cancellation has reached yet."""
        for step in self.by_name.copy().values():
            if (task := step.task) is not None and not task.cancelling():
                post(task.get_loop(), task.cancel)

    def _call_when_idle(self, wake: Wake) -> None:
        with self.lock:
            if self.by_name:
                self._on_idle.add(wake)
            else:
                wake()

    async def idle(self, watch: CancelWatch | None = None) -> None:
        """Returns at a moment when no step runs."""
        while self.by_name:
            future, wake = waker() if watch is None else watch.waker()
            self._call_when_idle(wake)
            await future

    def idle_blocking(self) -> None:
        """See `idle`."""
        while self.by_name:
            event = threading.Event()
            self._call_when_idle(event.set)
            event.wait()

    async def await_replay(self) -> None:
        """Holds a new step until none runs, unless that has taken too long in this attempt.

        A longer wait would let a slow step overtake this branch, and use up the handler's timeouts.
        """
        turns = 0
        while self._delays_replay:
            await asyncio.sleep(0)
            turns += 1
            self._is_replay_overdue |= bool(self.by_name) and turns >= REPLAY_WAIT_TURNS

    def await_replay_blocking(self) -> None:
        """See `await_replay`."""
        if self._delays_replay:
            event = threading.Event()
            self._call_when_idle(event.set)
            if not event.wait(REPLAY_WAIT_S):
                self._is_replay_overdue = True

    @property
    def _delays_replay(self) -> bool:
        return bool(self.by_name) and not self._is_replay_overdue and self.current is None

    # --- cancellations that follow from a failure -----------------------------------------------
    #
    # A task group cancels its tasks some time after one of them was given a failure, and a sibling
    # may have begun a step by then. asyncio does not say who cancels. So a failure counts as the
    # cause until its receiver makes another journal call, or shortly after the receiver has ended.
    # The exception is a cancellation that comes from a timer; see `CancelWatch`. If the receiver
    # fails in a task group, the group's own task is the next, however long the cleanup takes.

    @property
    def is_failure_propagating(self) -> bool:
        """Whether a cancellation now is taken to follow from a failure."""
        return bool(self._propagating)

    def is_called_by_bystander(self) -> bool:
        """Whether the caller has got no failure, neither itself nor from a task that ended."""
        receivers = [receiver() for receiver in self._propagating.copy().values()]
        return (
            asyncio._get_running_loop() is not None
            and _RECEIVED.get() not in self._propagating
            and all(task is not None and not task.done() for task in receivers)
        )

    def note_failure_raised(self) -> None:
        """The current asyncio task is about to get a failure."""
        if (task := asyncio.current_task()) is not None:
            self._note_receiver(task)

    def _note_receiver(self, task: asyncio.Task[object]) -> None:
        """To be called in the task's context."""
        if (known := self._propagating.get(_RECEIVED.get())) is not None and known() is task:
            return
        token = object()
        self._propagating[token] = weakref.ref(task)
        _RECEIVED.set(token)
        task.add_done_callback(functools.partial(self._receiver_ended, token, group_task(task)))

    def note_call(self) -> None:
        """A journal call began; if its caller had got a failure, it has handled that."""
        for calls in _WATCHERS.get():
            calls.append(None)
        if self._propagating:
            self._propagating.pop(_RECEIVED.get(), None)

    def _receiver_ended(
        self, token: object, parent: asyncio.Task[object] | None, task: asyncio.Task[object]
    ) -> None:
        def count_down(turns: int) -> None:
            if turns and token in self._propagating:
                loop.call_soon(count_down, turns - 1)
            else:
                self._propagating.pop(token, None)

        loop = task.get_loop()
        count_down(PROPAGATION_TURNS)
        if parent is None or token not in self._propagating or task.cancelled():
            return
        if task.exception() is not None:
            parent.get_context().run(self._note_receiver, parent)


def group_task(task: asyncio.Task[object]) -> asyncio.Task[object] | None:
    """The task that has entered this one's `asyncio.TaskGroup`, if it is in one."""
    return getattr(group_of(task), "_parent_task", None)


def group_of(task: asyncio.Task[object]) -> asyncio.TaskGroup | None:
    """The group that has created a task."""
    for callback, _ in getattr(task, "_callbacks", None) or ():
        if isinstance(group := getattr(callback, "__self__", None), asyncio.TaskGroup):
            return group
    return None


class CancelWatch:
    """Tells whether the cancellation of one waiting task follows from a failure.

    `Task.cancel` cancels the future that the task awaits, so that future sees who calls.

    Attributes:
        is_by_bystander: Whether the caller had got no failure. A callback is then taken for a
            timer. A task is excused: it may pass on a timeout, but also the failure, as a nested
            task group does.
    """

    def __init__(self, steps: RunningSteps) -> None:
        self._steps = steps
        self._is_by_timer: bool | None = None
        self.is_by_bystander = False

    @property
    def follows_failure(self) -> bool:
        """Whether the cancellation that the task has just got is excused."""
        return self._steps.is_failure_propagating and not self._is_by_timer

    def waker(self) -> tuple[asyncio.Future[None], Wake]:
        """Like the function `waker`."""
        future = WatchedFuture()
        future.on_cancel = self._note_cancel
        return future, functools.partial(_resolve, future)

    def _note_cancel(self) -> None:
        if self._is_by_timer is None:  # AnyIO repeats a cancellation from callbacks.
            self.is_by_bystander = self._steps.is_called_by_bystander()
            self._is_by_timer = self.is_by_bystander and asyncio.current_task() is None


class WatchedFuture(asyncio.Future[None]):
    """Calls `on_cancel` within the call that cancels it, or the task that awaits it."""

    on_cancel: Callable[[], None]

    def cancel(self, msg: object = None) -> bool:
        """See `asyncio.Future`."""
        self.on_cancel()
        return super().cancel(msg)


def waker() -> tuple[asyncio.Future[None], Wake]:
    """A future of the running loop, and a function that resolves it from any thread."""
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    return future, functools.partial(_resolve, future)


def _resolve(future: asyncio.Future[None]) -> None:
    if asyncio._get_running_loop() is not future.get_loop():
        post(future.get_loop(), _resolve, future)
    elif not future.done():
        future.set_result(None)

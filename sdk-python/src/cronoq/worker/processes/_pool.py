"""The children of one worker: starts them, gives them attempts, and replaces them.

Everything runs on the worker's event loop. The worker asks the server for as many slots as there
are usable children, so tasks wait in the server's queue while a child starts.
"""

from __future__ import annotations

import asyncio
import collections
import enum
import functools
import itertools
import logging
import socket
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from cronoq._safe_logger import SafeLogger
from cronoq.errors import ChildStartError
from cronoq.options import Backoff, seconds
from cronoq.steps._journal import Entry
from cronoq.steps._lease import Stop
from cronoq.steps._running import RunningAttempt
from cronoq.transport._reported import Failed, Nacked
from cronoq.worker._slow_start import SLOW_START_S

from . import _messages as messages
from ._options import DEATH_HOOKS_S, ChildDeath, ChildHooks, ChildOptions, parse_size
from ._process import ChildProcess, Process, Reaper, StartChild, describe_exit, spawn_child
from ._relay import PoolHost, Relay
from ._template import TemplateGoneError

logger = SafeLogger("cronoq.worker")

# What a child gets for its stop hooks and its exit, seconds.
EXIT_S = 10.0
SIGNAL_REPEAT_S = 0.05
RESTART_BACKOFF = Backoff(initial=0.25, maximum=10.0)
# Death hooks wait for a child until this many tries in a row have failed to start one.
DEATH_HOOKS_TRIES = 3


@dataclass(frozen=True, slots=True)
class PoolSettings:
    """What a worker's children are started with.

    Attributes:
        size: How many there are.
        load: A pickled function that returns the worker in a spawned child.
        options: When they are replaced and killed.
        hooks: The worker's.
        first_index: The number of the first child; those of other pools come before it.
        start: Spawns or forks one.
    """

    size: int
    load: bytes
    options: ChildOptions
    hooks: ChildHooks
    first_index: int = 0
    start: StartChild = spawn_child


class _State(enum.Enum):
    STARTING = enum.auto()
    USABLE = enum.auto()
    LEAVING = enum.auto()


@dataclass(eq=False, slots=True)
class _Child:
    index: int
    process: ChildProcess = field(init=False)
    state: _State = _State.STARTING
    relay: Relay | None = None
    # Where the relay's job begins in the bytes sent to the process.
    job_offset: int = 0
    jobs: int = 0
    memory_limit: int = 0
    is_interrupted: bool = False
    start_failure: messages.StartFailed | None = None
    # Set when the parent kills it during an attempt.
    death: ChildDeath | None = None
    timers: dict[str, asyncio.TimerHandle] = field(default_factory=dict)

    def set_timer(self, name: str, delay: float | None, call: Callable[[], None]) -> None:
        self.cancel_timer(name)
        if delay is not None:
            self.timers[name] = asyncio.get_running_loop().call_later(delay, call)

    def cancel_timer(self, name: str) -> None:
        if (timer := self.timers.pop(name, None)) is not None:
            timer.cancel()

    def cancel_timers(self) -> None:
        while self.timers:
            self.timers.popitem()[1].cancel()

    def kill(self, death: ChildDeath | None = None) -> None:
        self.death = self.death or death
        self.is_interrupted = True
        self.process.kill()

    def interrupt(self, message: messages.StopJob | messages.SoftLimit) -> None:
        self.is_interrupted = True
        self.process.send(message)
        self._signal(SIGNAL_REPEAT_S)

    def _signal(self, repeat_s: float) -> None:
        """Lets the child read a message while C code such as `re` holds the GIL.

        Such code yields only to a signal, and only to a thread that already waits for the GIL. So
        the signal is repeated, at growing intervals, until the attempt ends.
        """
        self.process.signal(messages.INTERRUPT_SIGNAL)
        self.set_timer("signal", repeat_s, functools.partial(self._signal, 2 * repeat_s))


class ChildPool:
    """Runs a worker's attempts in child processes, one at a time in each.

    Attributes:
        failure: Set if the first children could not import the handlers.
        is_failing: Whether the latest start of a child has failed.
        is_stalled: Whether a start has taken `SLOW_START_S` since a child last became usable.
    """

    def __init__(self, host: PoolHost, settings: PoolSettings, kinds: Sequence[str]) -> None:
        self.failure: ChildStartError | None = None
        self.is_failing = self.is_stalled = False
        self._host = host
        self._settings = settings
        self._start_child = settings.start
        self._kinds = kinds
        limit = settings.options.max_memory_per_child
        self._memory_limit = 0 if limit is None else parse_size(limit)
        self._loop = asyncio.get_running_loop()
        self._reaper = Reaper()
        self._children: set[_Child] = set()
        self._idle: list[_Child] = []
        self._queue: collections.deque[Relay] = collections.deque()
        self._jobs = itertools.count(1)
        self._delay = 0.0
        self._failed_tries = 0
        self._retry: asyncio.TimerHandle | None = None
        self._has_imported = self._has_warned = False
        self._is_draining = self._is_closing = False

    @property
    def usable(self) -> int:
        """The number of children that run an attempt or can take one."""
        return sum(child.state is _State.USABLE for child in self._children)

    @property
    def has_started(self) -> bool:
        """Whether some child is usable, and none is still starting."""
        states = {child.state for child in self._children}
        return _State.USABLE in states and _State.STARTING not in states

    @property
    def is_empty(self) -> bool:
        """Whether no child is left."""
        return not self._children

    # --- attempts -------------------------------------------------------------------------------

    def run(self, run: RunningAttempt, entries: Sequence[Entry] | None) -> None:
        """Runs an attempt in the next free child."""
        self._queue.append(Relay(self._host, run, entries))
        self._dispatch()

    def _dispatch(self) -> None:
        while self._queue and self._idle:
            child, relay = self._idle.pop(), self._queue.popleft()
            child.relay, child.job_offset = relay, child.process.sent_bytes
            child.process.send(relay.begin(next(self._jobs)))
            if relay.death is not None:
                self._set_limits(child, messages.TimeLimits(relay.job, None, DEATH_HOOKS_S))
            if self._is_draining:
                child.process.send(messages.Draining())
        if self._queue and self.is_failing and not self.usable:
            is_lasting = self._failed_tries >= DEATH_HOOKS_TRIES
            self._return_queued("no child process can start", with_hooks=is_lasting)

    def _return_queued(self, reason: str, *, with_hooks: bool) -> None:
        for relay in [one for one in self._queue if with_hooks or one.death is None]:
            self._queue.remove(relay)
            if relay.death is not None:
                logger.error("task %d: on_child_death is not called: %s", relay.run.task_id, reason)
            relay.outcome = relay.outcome or Nacked(reason, unstarted=True)
            relay.finish()

    def stop_run(self, run: RunningAttempt) -> None:
        """Asks an attempt's handler to stop, and kills its child after the grace period."""
        assert run.stop is not None
        for relay in [one for one in self._queue if one.run is run and one.death is None]:
            self._queue.remove(relay)
            self._host.report(run, Nacked("stopped before it began"))
        for child in self._children:
            if child.relay is not None and child.relay.run is run and child.relay.outcome is None:
                child.interrupt(messages.StopJob(child.relay.job, run.stop, run.stop_reason))
                if "kill" not in child.timers:
                    grace = seconds(self._settings.options.kill_grace)
                    child.set_timer("kill", grace, functools.partial(self._kill_stopped, child))

    def _kill_stopped(self, child: _Child) -> None:
        child.kill(ChildDeath("stop", "the handler did not stop in time and was killed", False))

    def _set_limits(self, child: _Child, limits: messages.TimeLimits) -> None:
        soft = functools.partial(child.interrupt, messages.SoftLimit(limits.job))
        child.set_timer("soft", limits.soft_s, soft)
        death = ChildDeath("time_limit", f"time limit of {limits.hard_s or 0:g} s exceeded", True)
        child.set_timer("hard", limits.hard_s, functools.partial(child.kill, death))

    def _on_message(self, child: _Child, message: messages.ToParent) -> None:
        relay = child.relay
        if isinstance(message, messages.Ready):
            self._on_ready(child, message)
        elif isinstance(message, messages.StartFailed):
            child.start_failure = message
            child.set_timer("exit", EXIT_S, child.kill)
        elif relay is None or relay.job != message.job:
            pass  # From a thread that has outlived its attempt.
        elif isinstance(message, messages.Ended):
            self._on_ended(child, relay, message)
        elif isinstance(message, messages.TimeLimits):
            self._set_limits(child, message)
        else:
            relay.forward(message, child.process.send)

    def _on_ended(self, child: _Child, relay: Relay, message: messages.Ended) -> None:
        relay.note_ended(message)
        child.jobs += 1
        self._delay = 0.0
        if child.is_interrupted:
            child.cancel_timer("signal")
            # The attempt keeps its slot until the process group, with any subprocess, is gone.
            self._dismiss(child, "its handler was interrupted")
            return
        child.relay = None
        child.cancel_timers()
        if child.jobs == self._settings.options.max_tasks_per_child:
            self._dismiss(child, f"it has run {child.jobs} tasks")
        elif 0 < child.memory_limit < message.memory:
            self._dismiss(child, f"it uses {message.memory / 1e6:.0f} MB")
        else:
            self._idle.append(child)
        relay.finish()
        self._dispatch()

    # --- children -------------------------------------------------------------------------------

    def fill(self) -> None:
        """Starts the children that are missing."""
        size = self._settings.size
        if self._is_draining:
            size = min(
                size, sum(child.relay is not None for child in self._children) + len(self._queue)
            )
        while len(self._children) < size and not (self._retry or self._is_closing or self.failure):
            taken = {each.index for each in self._children}
            indexes = itertools.count(self._settings.first_index)
            child = _Child(next(index for index in indexes if index not in taken))
            try:
                child.process = ChildProcess(
                    self._start,
                    self._reaper,
                    functools.partial(self._on_message, child),
                    functools.partial(self._on_exit, child),
                )
            except OSError as error:
                self._start_failed(str(error))
                return
            self._children.add(child)
            child.process.send(
                messages.Start(self._settings.load, sys.argv, bool(self._memory_limit), child.index)
            )
            self._warn_of_slow_start(child, 0.0)

    def _start(self, link: socket.socket) -> Process:
        try:
            return self._start_child(link)
        except TemplateGoneError as error:
            logger.error("%s; until a restart, each new child imports the program again", error)
            self._start_child = spawn_child
            return spawn_child(link)

    def _warn_of_slow_start(self, child: _Child, waited_s: float) -> None:
        """Loading a model may take long, so the child is left alone; the intervals double."""
        if waited_s:
            self.is_stalled = True
            logger.warning(
                "child %d has been starting for %g s, and takes no task until its import and start "
                "hooks have returned; to see where it waits, send it SIGABRT",
                child.process.pid,
                waited_s,
            )
        delay = waited_s or SLOW_START_S
        again = functools.partial(self._warn_of_slow_start, child, waited_s + delay)
        child.set_timer("start", delay, again)

    def _on_ready(self, child: _Child, ready: messages.Ready) -> None:
        if child.state is not _State.STARTING:
            return
        if ready.kinds and (missing := sorted(set(self._kinds or ["*"]) - set(ready.kinds))):
            text = f"importing the worker registers no handler for {', '.join(missing)}"
            child.start_failure = messages.StartFailed(text, is_import=True)
            child.kill()
            return
        child.memory_limit = self._memory_limit
        if 0 < child.memory_limit < ready.memory:
            child.memory_limit += ready.memory
            if not self._has_warned:
                self._has_warned = True
                logger.warning(
                    "a new child already uses %.0f MB, above max_memory_per_child; "
                    "children are replaced when they have grown by that limit",
                    ready.memory / 1e6,
                )
        child.state = _State.USABLE
        child.cancel_timer("start")
        self._has_imported, self.is_failing, self.is_stalled = True, False, False
        self._failed_tries = 0
        self._idle.append(child)
        self._host.children_changed()
        self._dispatch()

    def _dismiss(self, child: _Child, reason: str) -> None:
        logger.debug("child %d leaves: %s", child.process.pid, reason)
        child.state = _State.LEAVING
        child.process.send(messages.Exit())
        child.set_timer("exit", EXIT_S, child.kill)
        self._host.children_changed()

    def _on_exit(self, child: _Child, code: int) -> None:
        child.cancel_timers()
        self._children.remove(child)
        if child in self._idle:
            self._idle.remove(child)
        self._host.children_changed()
        self._take_back_unread_job(child)
        if child.relay is not None:
            self._end_attempt(child.relay, child.death, code)
        elif child.state is _State.STARTING:
            failure = child.start_failure
            cause = f"it {describe_exit(code)}" if failure is None else failure.traceback
            self._start_failed(cause, is_import=failure is not None and failure.is_import)
        elif child.state is _State.USABLE:
            logger.warning("idle child %d %s", child.process.pid, describe_exit(code))
            if not child.jobs:
                self._back_off()
        self.fill()
        self._dispatch()

    def _take_back_unread_job(self, child: _Child) -> None:
        """A child that has read no byte of its job died idle, which is not the task's fault."""
        relay = child.relay
        if relay is None or child.is_interrupted or child.process.read_bytes > child.job_offset:
            return
        child.relay = None
        if relay.death is None:
            self._host.report(relay.run, Nacked("its process died before it began", unstarted=True))
        else:
            self._queue.appendleft(relay)

    def _end_attempt(self, relay: Relay, death: ChildDeath | None, code: int) -> None:
        """Ends the attempt of a child that has exited."""
        run = relay.run
        if relay.death is not None:
            cause = f"its process {describe_exit(code)}" if death is None else "it took too long"
            logger.error("task %d: on_child_death was cut off: %s", run.task_id, cause)
            if death is None and relay.may_repeat_hooks and run.stop is not Stop.STOPPED:
                relay.may_repeat_hooks = False
                self._queue.appendleft(relay)
                return
        elif relay.outcome is None:
            text = f"the handler's process {describe_exit(code)}"
            if run.stop is not None:
                death = ChildDeath("stop", text if death is None else death.message, False)
                relay.outcome = run.stop.failure
            else:
                death = death or ChildDeath("crash", text, run.message.HasField("last_attempt"))
                relay.outcome = Failed(death.message, permanent=death.cause == "time_limit")
            level = logging.ERROR if death.is_final else logging.WARNING
            logger.log(level, "task %d (%s): %s", run.task_id, run.kind, death.message)
            if self._settings.hooks.on_death and run.stop is not Stop.STOPPED:
                relay.death = death
                self._queue.appendleft(relay)
                return
        relay.finish()

    def _start_failed(self, cause: str, *, is_import: bool = False) -> None:
        self.is_failing = True
        if self._retry is None:  # Children that fail together are one try.
            self._failed_tries += 1
        if is_import and not self._has_imported:
            self.failure = ChildStartError(f"a child process cannot load the worker: {cause}")
        else:
            self._back_off()
            logger.error("a child cannot start; next try in %g s: %s", self._delay, cause)
        self._host.children_changed()
        self._dispatch()

    def _back_off(self) -> None:
        if self._retry is None:
            bounds = RESTART_BACKOFF
            self._delay = min(2 * self._delay or seconds(bounds.initial), seconds(bounds.maximum))
            self._retry = self._loop.call_later(self._delay, self._end_backoff)

    def _end_backoff(self) -> None:
        self._retry = None
        self.fill()

    # --- stopping -------------------------------------------------------------------------------

    def drain(self) -> None:
        """Returns the attempts that have not begun; running ones begin no further step."""
        self._is_draining = True
        self._return_queued("worker is stopping", with_hooks=False)
        for child in self._children:
            child.process.send(messages.Draining())

    def dismiss_all(self) -> None:
        """Lets idle children exit in good order, and kills those that start or run a handler."""
        self._is_closing = True
        self._return_queued("worker is stopping", with_hooks=True)
        while self._idle:
            self._dismiss(self._idle.pop(), "the worker stops")
        for child in self._children:
            if child.state is not _State.LEAVING or child.relay is not None:
                child.state = _State.LEAVING
                self._kill_stopped(child)

    def kill_all(self) -> None:
        """Kills every child."""
        for child in self._children:
            child.kill()

    def close(self) -> None:
        """Frees what is left after the children."""
        if self._retry is not None:
            self._retry.cancel()
        self._reaper.close()

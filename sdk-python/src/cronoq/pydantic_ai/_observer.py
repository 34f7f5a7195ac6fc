"""Compares `deps` between the turns of calls and hooks, to note who has changed what."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
import types
from collections.abc import Awaitable, Callable, Generator, Iterator
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Any

from . import _authors, _changes, _snapshots
from ._calls import Call
from ._foreign import IncomparableError
from ._nodes import Node
from ._reruns import Reruns
from ._snapshots import Snapshot
from ._steps import fail_task

HOOK = ""
HOLD_S = 0.05
"""The longest time for which the event loop waits for a hook's thread; see `Observer.holding`."""
OBSERVING_S = 0.25
"""The processor time after which a call's turns are no longer observed; see `Observer.turn_of`."""

HOOKS_OBSERVER = ContextVar["Observer | None"]("cronoq.pydantic_ai.hooks_observer", default=None)
"""The observer of the tool call whose hooks may be running."""


class Observer:
    """Notes the changes to one `deps` object in its `running` calls and open `nodes`."""

    def __init__(self, deps: Any, reruns: Reruns) -> None:
        self.running: list[Call] = []
        self.nodes: dict[str, Node] = {}
        self._deps = deps
        self._reruns = reruns
        self._threads: list[Future[Any]] = []
        self._seen: Snapshot | None = None
        self._in_hooks: set[asyncio.Task[Any] | None] = set()

    @types.coroutine
    def with_hooks(self, execution: Awaitable[Any]) -> Generator[Any, Any, Any]:
        """Awaits a tool with its hooks, and tells what they change from what other calls do.

        Those calls run while a hook waits, so `deps` is observed at both ends of each wait.
        """
        steps, task = execution.__await__(), asyncio.current_task()
        resume: Any = steps.send
        given: Any = None
        HOOKS_OBSERVER.set(self)
        self.begin_hooks()
        try:
            while True:
                try:
                    awaited = resume(given)
                except StopIteration as end:
                    return end.value
                if self.running and task in self._in_hooks:
                    self.observe(by_hooks=True)
                try:
                    resume, given = steps.send, (yield awaited)
                except BaseException as error:  # noqa: BLE001 - it is passed on to the execution
                    resume, given = steps.throw, error
                if self.running and task in self._in_hooks:
                    self.observe()
        finally:
            self._end_hooks_of(task)

    def note_thread(self, thread: Future[Any]) -> None:
        """Notes a plain tool or hook, which may change `deps` during another call's turn."""
        self._threads.append(thread)

    def forget_ended_threads(self) -> None:
        """Keeps the check before each turn short."""
        self._threads = [one for one in self._threads if not one.done()]

    @contextlib.contextmanager
    def turn_of(self, call: Call) -> Iterator[None]:
        """Surrounds what a tool does between two waits, to tell its changes from others."""

        def observe(author: Call | None) -> None:
            start = time.thread_time()
            self.observe(author=author)
            call.observing_s += time.thread_time() - start

        def is_alone() -> bool:
            start, tasks = time.thread_time(), [one.task for one in self.running]
            has_thread = not all(one.done() for one in self._threads)
            has_thread = has_thread or any(map(_authors.awaits_thread, tasks))
            call.observing_s += time.thread_time() - start
            return not has_thread

        is_needed = len(self.running) > 1 or self._reruns.of_others
        if not (is_needed and call.observing_s < OBSERVING_S and is_alone()):
            yield
            return
        observe(None)
        try:
            yield
        finally:
            observe(call)

    def is_in_hooks(self) -> bool:
        """Whether the current task runs the hooks of a tool, and not the tool."""
        return asyncio.current_task() in self._in_hooks

    def holding(self, hook: Callable[[], Any], is_alone: Callable[[], bool]) -> Callable[[], Any]:
        """Wraps a hook for its thread, so that what it changes is told from what other calls do.

        The event loop, and with it every async tool, waits for the hook. If that takes too long, or
        a tool has a thread too, the other calls remain suspected of the changes.
        """
        loop, is_held, is_done = asyncio.get_running_loop(), threading.Event(), threading.Event()

        def hold() -> None:
            try:
                if self.running and is_alone():
                    self.observe()
                    is_held.set()
                    if is_done.wait(HOLD_S):
                        self.observe(by_hooks=True)
            finally:
                is_held.set()

        def held() -> Any:
            loop.call_soon_threadsafe(hold)
            while not is_held.wait(HOLD_S) and loop.is_running():
                continue
            try:
                return hook()
            finally:
                is_done.set()

        return held

    def begin_hooks(self) -> None:
        """Notes that the hooks before or after a tool begin, while other calls may run."""
        self._in_hooks.add(asyncio.current_task())
        if self.running:
            self.observe()

    def end_hooks(self) -> None:
        """Notes that they are over."""
        self._end_hooks_of(asyncio.current_task())

    def _end_hooks_of(self, task: asyncio.Task[Any] | None) -> None:
        if task in self._in_hooks:
            self._in_hooks.remove(task)
            if self.running:
                self.observe(by_hooks=True)

    def observe(self, *, by_hooks: bool = False, author: Call | None = None) -> Snapshot:
        """Takes a snapshot, and notes who has made the changes since the last one."""
        last, self._seen = self._seen, self.snapshot()
        paths = [path for path, _, _ in _changes.changed(last, self._seen)] if last else []
        if by_hooks or not self.running:
            for node in self.nodes.values():
                node.by_hooks += paths
        else:
            for call in self.running:
                call.suspected += paths
            for node in self.nodes.values():
                node.has_changes |= bool(paths)
        if last and self.running:
            paths = [*paths, *_authors.opaque_changes(last, self._seen, [])]
            names = {one.name for one in ([author] if author else self.running)}
            for call in self.running if paths else ():
                call.witnesses.update(one.name for one in self.running if one is not call)
                # What a hook has changed cannot be left to another call.
                seen = paths, [call.name, HOOK] if by_hooks else sorted(names)
                if seen not in call.authors:
                    call.authors.append(seen)
        return self._seen

    def skip_changes(self) -> Snapshot:
        """Takes a snapshot after a replay's own changes, which are no call's or hook's."""
        self._seen = self.snapshot()
        return self._seen

    def snapshot(self) -> Snapshot:
        """Takes a snapshot, or fails the task."""
        try:
            return _snapshots.snapshot(self._deps)
        except IncomparableError as error:
            raise fail_task(
                f"a {error} in deps is too deep or unreadable, so a change to it cannot be "
                "recorded; keep it outside deps"
            ) from error

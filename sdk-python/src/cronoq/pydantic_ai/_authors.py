"""Tells which of several parallel calls has changed a value, in case one of them runs again.

Async tools take turns, so a change between two waits of one is its own. Any running call may have
made another change, such as that of a thread. A recorded change names the other calls in `by` if
only they have made it, and a replay leaves it to them. Otherwise it names them in `suspects`.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import types
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import AbstractContextManager
from typing import Any

import anyio.to_thread

from ._changes import Change
from ._references import paired_members
from ._snapshots import COLLECTIONS, Snapshot

_FRAMEWORKS = ("cronoq.", "pydantic_ai.", "pydantic_graph.")
# How their types' names begin.
_OPAQUE_AWAITABLES = ("anext_awaitable", "async_generator_", "coroutine_wrapper")


@types.coroutine
def in_turns(
    execution: Awaitable[Any], turn: Callable[[], AbstractContextManager[None]]
) -> Generator[Any, Any, Any]:
    """Awaits something, and surrounds each stretch between its waits."""
    steps = execution.__await__()
    resume: Any = steps.send
    given: Any = None
    while True:
        with turn():
            try:
                awaited = resume(given)
            except StopIteration as end:
                return end.value
        try:
            resume, given = steps.send, (yield awaited)
        except BaseException as error:  # noqa: BLE001 - it is passed on to the execution
            resume, given = steps.throw, error


def awaits_thread(task: asyncio.Future[Any] | None) -> bool:
    """Whether a task waits for a thread, also through others. asyncio has no public way to tell."""
    # Since AnyIO 4.17, the borrower is no longer the task.
    borrowers = anyio.to_thread.current_default_thread_limiter().statistics().borrowers
    awaited: list[Any] = [task]
    seen = set()
    while awaited:
        future = awaited.pop()
        if not issubclass(type(future), asyncio.Future) or future.done() or future in seen:
            continue
        seen.add(future)
        if future in borrowers:
            return True
        for callback, _ in future._callbacks or ():
            if getattr(callback, "__module__", None) == asyncio.wrap_future.__module__:
                return True
            if getattr(callback, "__qualname__", None) == "shield.<locals>._outer_done_callback":
                awaited.append(inspect.getclosurevars(callback).nonlocals.get("inner"))
        awaited += getattr(future, "_fut_waiter", None), *getattr(future, "_children", ())
        for frame in _frames_of(future):
            match frame.f_code.co_qualname:
                case "AsyncIOBackend.run_sync_in_worker_thread":
                    return True
                case "TaskGroup.__aexit__":  # asyncio's or AnyIO's
                    awaited += getattr(frame.f_locals.get("self"), "_tasks", ())
                case "_AsCompletedIterator._wait_for_one":
                    awaited += getattr(frame.f_locals.get("self"), "_todo", ())
                case "_wait" if frame.f_globals is vars(asyncio.tasks):
                    awaited += frame.f_locals.get("fs", ())
                case _:
                    awaited += _started_in(frame)
    return False


def _started_in(frame: types.FrameType) -> Iterator[Any]:
    """What a tool may have started, to await it later."""
    if not frame.f_globals.get("__name__", "").startswith(_FRAMEWORKS):
        for value in frame.f_locals.values():
            is_group = type(value).__name__ == "TaskGroup"
            yield from getattr(value, "_tasks", ()) if is_group else [value]


def _frames_of(future: asyncio.Future[Any]) -> Iterator[types.FrameType]:
    """The frames of a suspended task's coroutines, from the outermost."""
    link: Any = future.get_coro() if isinstance(future, asyncio.Task) else None
    while link is not None:
        if isinstance(link, types.CoroutineType):
            if link.cr_frame is not None:
                yield link.cr_frame
            link = link.cr_await
        elif isinstance(link, types.AsyncGeneratorType):
            link = link.ag_await
        elif isinstance(link, types.GeneratorType):
            # `in_turns` and `Observer.with_hooks` drive their `steps` by hand.
            frame = link.gi_frame
            link = link.gi_yieldfrom or (frame and frame.f_locals.get("steps"))
        elif type(link).__name__.startswith(_OPAQUE_AWAITABLES):
            link = gc.get_referents(link)[0]  # It has no attribute for what it runs.
        else:
            return


def opaque_changes(old: Snapshot, new: Snapshot, path: list[Any]) -> Iterator[list[Any]]:
    """The places with another opaque object or setting, which a snapshot's text does not show."""
    if not (old.is_opaque or new.is_opaque):
        return
    if old.value is not new.value and not isinstance(new.value, COLLECTIONS):
        yield path
        return
    was, now = old.state or {}, new.state or {}
    yield from ([*path, *part] for part in was | now if was.get(part) != now.get(part))
    for key, before, after in paired_members(old, new):
        yield from opaque_changes(before, after, [*path, key])


def mark(change: Change, own: str, authors: set[str]) -> None:
    """Names the others who may have made a change. A lost value has its own checks."""
    is_restored = change.keys() & {"value", "state", "removed", "reference", "attributes", "moved"}
    if is_restored and "by_hook" not in change and (others := sorted(authors - {own})):
        change["suspects" if own in authors else "by"] = others

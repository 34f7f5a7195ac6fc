"""Gives a forked child its own copy of each process and thread pool that the import has made.

A fork copies a pool without its threads, and shares its pipes. Calls would hang, or two children
would number their calls alike and read each other's results. The program holds references to the
pool, so it is initialized again in place, with the arguments that it has kept.
"""

from __future__ import annotations

import gc
import queue
import sys
from collections.abc import Callable
from typing import Any

_found: list[tuple[Callable[[Any, Any], None], type, Any]] = []


def find_pools() -> None:
    """Notes the pools, before the template is forked."""
    renewals = {
        getattr(sys.modules[module], name): renew
        for (module, name), renew in _RENEWALS.items()
        if module in sys.modules
    }
    bases = tuple(renewals)
    gc.unfreeze()  # Frozen objects are not listed.
    # Not `isinstance`, which would evaluate lazy proxies.
    pools = [one for one in gc.get_objects() if issubclass(type(one), bases)]
    _found[:] = [
        (renew, base, pool)
        for base, renew in renewals.items()
        for pool in pools
        if isinstance(pool, base)
    ]


def renew_pools() -> None:
    """Renews those that are open, in a child. Their pending calls remain the worker's."""
    for renew, base, pool in _found:
        renew(base, pool)


def _renew_thread_executor(base: Any, pool: Any) -> None:
    if vars(pool).get("_threads"):
        fresh = base(1)
        if isinstance(own := pool._work_queue, queue.Queue):  # A subclass may bound or order it.
            queue.Queue.__init__(own, own.maxsize)
            fresh._work_queue = own
        for name in ("_work_queue", "_idle_semaphore", "_threads", "_shutdown_lock"):
            setattr(pool, name, getattr(fresh, name))


def _renew_process_executor(base: Any, pool: Any) -> None:
    if vars(pool).get("_call_queue") is not None and not pool._shutdown_thread:
        arguments = pool._max_workers, pool._mp_context, pool._initializer, pool._initargs
        base.__init__(pool, *arguments, max_tasks_per_child=pool._max_tasks_per_child)


def _renew_pool(base: Any, pool: Any) -> None:
    if vars(pool).get("_state") == "RUN":
        arguments = pool._initializer, pool._initargs, pool._maxtasksperchild, pool._ctx
        base.__init__(pool, pool._processes, *arguments)


_RENEWALS = {
    ("concurrent.futures.thread", "ThreadPoolExecutor"): _renew_thread_executor,
    ("concurrent.futures.process", "ProcessPoolExecutor"): _renew_process_executor,
    ("multiprocessing.pool", "Pool"): _renew_pool,
}

"""Tunes Python's garbage collector for a process that holds many tasks.

Records that live long are hidden from the collector, so that nearly nothing is left for it to
find; with its usual thresholds it would still walk over everything again and again, and each walk
over a million tasks is a pause that workers notice.
"""

from __future__ import annotations

import gc

THRESHOLDS = (50_000, 4, 50)
"""The first is above what the tasks in flight allocate, so that most of it is freed unvisited."""


def tune_gc() -> None:
    """Collects once, freezes the surviving objects, and makes collections rarer.

    Called by a server after each recovery; `unfreeze_gc` unfreezes them when that leadership is
    over. A library that others embed leaves the collector to its host.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(*THRESHOLDS)


def unfreeze_gc() -> None:
    """Unfreezes and collects; does nothing if nothing is frozen.

    An engine and its driver form a cycle, so only the collector can free them. Frozen, they and all
    their tasks would stay for the life of the process.
    """
    if gc.get_freeze_count():
        gc.unfreeze()
        gc.collect()

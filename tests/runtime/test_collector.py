"""A server process's garbage collector settings and random source."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator

import pytest

from cronoq_server.runtime import SystemRandom, tune_gc, unfreeze_gc
from cronoq_server.runtime.collector import THRESHOLDS


@pytest.fixture
def _own_collector() -> Iterator[None]:
    """The collector's settings are global, so they are restored."""
    before = gc.get_threshold()
    yield
    gc.unfreeze()
    gc.set_threshold(*before)


@pytest.mark.usefixtures("_own_collector")
def test_existing_objects_are_frozen_and_collections_are_rarer() -> None:
    """A recovered million of tasks is not walked over again and again."""
    tune_gc()
    assert gc.get_freeze_count() > 0
    assert gc.get_threshold() == THRESHOLDS
    assert gc.isenabled()


class Holder:
    """Holds itself, as an engine and its driver hold each other."""

    def __init__(self) -> None:
        self.held = self


@pytest.mark.usefixtures("_own_collector")
def test_frozen_objects_are_freed_once_unreferenced() -> None:
    """Else every leadership of a process would leave its tasks behind."""
    holder = Holder()
    seen = weakref.ref(holder)
    tune_gc()
    del holder
    gc.collect()
    assert seen() is not None  # which is why it has to be said that it may go
    unfreeze_gc()
    assert seen() is None
    assert gc.get_freeze_count() == 0


def test_random_numbers_stay_within_their_bound() -> None:
    """And is not always the same."""
    rng = SystemRandom()
    drawn = {rng.below(10) for _ in range(1000)}
    assert drawn == set(range(10))
    assert rng.below(1) == 0

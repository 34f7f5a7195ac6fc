"""Options that are built from generators and other computed collections."""

from __future__ import annotations

import contextlib
import copy
import pickle

import pytest

from cronoq import App, Dep, EdgeCond, JsonCodec, Kind, TaskSpec, outbox_text
from cronoq.client._snapshots import snapshot
from cronoq.errors import InvalidFieldError

OPTIONS = {"deps": ["load"], "resources": {"dock": 1}, "tags": {"a": "b"}, "labels": {"c": "d"}}


def ship(weight: int) -> None:
    """A task function."""


@pytest.mark.parametrize("name", OPTIONS)
@pytest.mark.parametrize(
    "define",
    [
        lambda **options: {1: TaskSpec("ship", **options)}.get,
        lambda **options: Kind("ship", **options).spec,
        lambda **options: Kind("ship").options(**options).spec,
        lambda **options: App().task(**options)(ship).spec,
        lambda **options: App().task(ship).options(**options).spec,
    ],
)
def test_every_task_gets_the_items_of_an_iterator(define, name):
    """The first task must not use them up."""
    value = OPTIONS[name]
    expected = outbox_text(define(**{name: value})(1))
    spec = define(**{name: iter(value if name == "deps" else value.items())})

    assert [outbox_text(spec(1)) for _ in range(2)] == [expected] * 2


def test_iterator_is_read_at_its_first_use():
    """Its source may be filled after the spec is built, and reused after it is read ahead."""
    keys = []
    spec = TaskSpec(deps=iter(keys))
    keys.append("load")
    ahead = snapshot(spec, JsonCodec())
    keys.clear()

    assert list(ahead.deps) == ["load"]


def test_iterator_that_failed_does_not_count_as_empty():
    """A second try must not submit the task without its dependencies."""
    spec = TaskSpec(deps=map(int, ["x"]))

    for _ in range(2):
        with pytest.raises(InvalidFieldError, match="deps"):
            outbox_text(spec)


def test_snapshot_leaves_a_failing_iterator_to_the_submit():
    """An error here would end a whole `submit_many`."""
    spec = snapshot(TaskSpec("ship", deps=map(int, "x")), JsonCodec())
    with pytest.raises(ValueError, match="iterator raised"):
        list(spec.deps)


def test_every_worker_of_an_app_gets_the_items_of_iterators():
    """An app makes one worker per pool."""
    app = App(labels=iter([("a", "b")]), interceptors=iter([contextlib.nullcontext]))
    app.task(ship)

    for worker in (app.worker(), app.worker()):
        assert dict(worker.options.labels) == {"a": "b"}
        assert contextlib.nullcontext in worker._interceptors


def test_mapping_of_dependencies_keeps_its_conditions():
    """Values that are no conditions are still ignored."""
    text = outbox_text("ship", deps={"a": EdgeCond.ON_FAILURE, "b": 2})

    assert text == outbox_text("ship", deps=[Dep("a", EdgeCond.ON_FAILURE), "b"])


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda spec: pickle.loads(pickle.dumps(spec))])
def test_spec_with_an_iterator_can_be_copied(clone):
    """The original keeps its items too."""
    spec = TaskSpec("ship", deps=map(str, [1]))

    assert outbox_text(clone(spec)) == outbox_text(spec) == outbox_text("ship", deps=["1"])

"""The manual's custom store passes the suite, and so does the one in the released manual."""

import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from cronoq_server import Pool, Scheduler
from cronoq_server.stores.base import FinishedQuery, Forgotten
from cronoq_server.stores.custom import BaseStore
from cronoq_server.testing.builders import EPOCH_START, batch, changed, inserted
from cronoq_server.testing.store_suite import *  # noqa: F403 (a store's tests are the suite)
from cronoq_server.testing.store_suite import finished, ids, opened, recovered, usurp, written

ROOT = Path(__file__).resolve().parents[2]
GUIDE = "docs/internals/stores.md"
BLOCK = re.compile(r'^```python title="(\w+)\.py"\n(.*?)^```$', re.DOTALL | re.MULTILINE)


def _load(text):
    """Imports the blocks of a page as modules, and yields the last: the store's tests."""
    blocks = dict(BLOCK.findall(text))
    for name, source in blocks.items():
        module = sys.modules[name] = ModuleType(name)
        exec(compile(source, f"{GUIDE}: {name}", "exec"), vars(module))
    yield module
    for name in blocks:
        del sys.modules[name]


@pytest.fixture(scope="module")
def current():
    """The example on `BaseStore`."""
    yield from _load((ROOT / GUIDE).read_text(encoding="utf-8"))


@pytest.fixture(scope="module")
def released():
    """The example that implements the whole protocol and passes its time base on."""
    show = ["git", "show", f"dea2698:{GUIDE}"]
    yield from _load(subprocess.check_output(show, cwd=ROOT, encoding="utf-8"))


@pytest.fixture(params=["current", "released"])
def place(request, tmp_path):
    """A fresh file for either store."""
    example = request.getfixturevalue(request.param)
    made = example.LogPlace if request.param == "current" else example.JsonLinesPlace
    return made(str(tmp_path / "queue"))


def test_the_guide_binds_all_of_the_suite(current):
    """What authors copy runs the same tests as our own stores."""
    own = {name for name in globals() if name.startswith("Test")}
    assert own
    assert {name for name in vars(current) if name.startswith("Test")} == own


async def test_three_methods_carry_a_scheduler_across_a_restart(current, tmp_path):
    """Results, keys and waiting tasks need no other method."""
    log = current.LogStore(tmp_path / "queue")

    class Minimal(BaseStore):
        async def acquire_leadership(self, holder, now, time_base):
            return await log.acquire_leadership(holder, now, time_base)

        async def commit(self, leadership, batch):
            await log.commit(leadership, batch)

        def recover(self, leadership, horizon):
            return log.recover(leadership, horizon)

    async with Scheduler(pools=[Pool("default", str.upper), Pool("later")], store=Minimal()) as one:
        done = await one.submit("a", key="done")
        assert await one.result(done) == "A"
        waiting = await one.submit("b", key="waiting", pool="later")
    await current.LogPlace(log.path).lapse(log, None)
    pools = [Pool("default", str.upper), Pool("later", str.upper)]
    async with Scheduler(pools=pools, store=Minimal()) as two:
        assert await two.submit("a", key="done") == done
        assert await two.result(waiting) == "B"


async def test_a_new_leader_looks_up_what_it_recovered(current, tmp_path):
    """Older ends are reported as forgotten, and recovered live tasks can end."""
    place = current.LogPlace(tmp_path / "queue")
    old, term = await written(place, *finished(2), inserted(3))
    await old.commit(term, batch(2, *finished(4, at=EPOCH_START + 5, payload=b"x")))
    store, term = await usurp(place, old, term)
    await recovered(store, term, EPOCH_START + 5)
    await store.commit(term, batch(3, changed(3, at=EPOCH_START + 6)))
    assert ids((await store.find_finished(FinishedQuery(ended_after=2))).tasks) == [4, 3]
    assert [task.spec.payload for task in await store.load_tasks([2, 4])] == [b"x"]
    with pytest.raises(Forgotten):
        await store.find_finished(FinishedQuery(ended_after=1))


async def test_a_change_of_a_task_that_is_not_in_memory_keeps_the_batch(current, tmp_path):
    """The commit is durable, so it must neither fail nor hide its other tasks."""
    place = current.LogPlace(tmp_path / "queue")
    old, term = await written(place, inserted(1))
    await old.release_leadership(term)
    store, term = await opened(place)
    await store.commit(term, batch(2, changed(1), *finished(2)))
    assert ids((await store.find_finished(FinishedQuery(ids=(2,)))).tasks) == [2]

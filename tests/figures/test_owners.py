"""Erasure finds the errors of expired tasks that carry no tag or tenant of their own."""

from types import SimpleNamespace

import pytest

from cronoq import Client
from cronoq_server.config import FiguresConfig
from cronoq_server.engine.insight.signature import signature
from cronoq_server.engine.insight.tally import Fate, Tally
from cronoq_server.engine.marks import (
    INHERITED_MAX,
    TENANT,
    UNKNOWN,
    inherited_marks,
    mark,
    marks_of,
    split,
)
from cronoq_server.engine.memory.histories import Abridger
from cronoq_server.engine.model import SECOND, Outcome, PastAttempt, Status
from cronoq_server.figures import intervals
from cronoq_server.figures.archive import Archive, Window
from cronoq_server.figures.intervals import ERASED, Errors, Hits
from cronoq_server.figures.owners import Customer
from cronoq_server.figures.rows import MemoryRows
from tests.api.conftest import serving
from tests.cli.test_cli import Terminal
from tests.engine.harness import spec

TAG = ("customer", "7")


async def signatures_after(last, errors, existing=(), earlier=()):
    """Stores errors, each with a tenant and marks, and erases the `earlier` customers and one."""
    archive, left = Archive(MemoryRows(), FiguresConfig()), set()
    for task_id, (text, tenant, owners) in enumerate(errors):
        hits = Hits(1, first_at=1, examples=[task_id], marks={task_id: owners})
        archive.errors[task_id % 3 * 60].count(("pool", "kind", text), tenant, hits)

    async def missing(ids):
        return set(ids) - set(existing)

    for one in (*earlier, last):
        await archive.erase(one, frozenset(), missing, 0)
    await archive.read(Errors, Window(0, 3600), 0, lambda _, one: left.update(one.groups))
    return {text for _, _, text in left}


def customer(number):
    """One that is selected by its tag."""
    return Customer((), {"customer": str(number)})


def test_an_error_of_a_subtask_has_the_marks_of_all_its_starters():
    """Erasing another customer by tag leaves it alone, also when the starters are gone."""
    middle = spec(starter=1, starter_marks=inherited_marks(spec(tags=(TAG,), tenant="eu")))
    tally = Tally()
    tally.is_on = True
    for marks in (inherited_marks(middle), inherited_marks(spec()), b""):
        task = SimpleNamespace(id=10, spec=spec(starter=2, starter_marks=marks))
        tally.attempt_ended(task, Outcome.FAILED, "broken", 0)
    tagged, plain, older = (note.marks for note in tally.take()[1])
    assert Customer(["eu"], dict([TAG])).owns(tagged)
    other = Customer((), {"customer": "8"})
    assert not other.owns(tagged)
    assert [other.may_own(marks) for marks in (tagged, plain, older)] == [False, False, True]


def test_several_tags_must_be_those_of_one_task():
    """One of a starter and one of its subtask select neither."""
    starter = spec(tags=(TAG, ("region", "eu")))
    subtask = spec(starter=1, starter_marks=inherited_marks(starter), tags=(("region", "us"),))
    for region, is_own in (("eu", True), ("us", False)):
        assert Customer((), dict([TAG], region=region)).owns(marks_of(subtask)) is is_own


def test_the_marks_of_a_deep_tree_are_bounded():
    """The outermost stay, and the rest count as unknown."""
    task = spec(tags=(TAG,))
    for depth in range(2 * INHERITED_MAX):
        task = spec(starter=1, starter_marks=inherited_marks(task), tags=(("depth", str(depth)),))
    marks = split(task.starter_marks)
    assert (len(marks), marks[0], marks[-1]) == (INHERITED_MAX, mark(*TAG), UNKNOWN)


@pytest.mark.parametrize("evictions", [0, 1, 2])
def test_a_recovery_counts_for_the_last_error_after_snoozes_and_evictions(evictions):
    """It counts in the minute and the group of that error."""
    at, error = 600 * SECOND, "no product 'lamp' in order 7"
    history = (
        PastAttempt(1, "w", 0, SECOND, Outcome.FAILED, "earlier"),
        PastAttempt(2, "w", 0, at + SECOND, Outcome.FAILED, error),
        PastAttempt(3, "w", 0, 2 * at, Outcome.SNOOZED, "snoozed"),
    )
    for _ in range(evictions):
        history = Abridger().history(history)
    tally = Tally()
    tally.is_on = True
    tally.ended(
        [SimpleNamespace(id=1, spec=spec(), history=history, put_back=0)],
        Status.SUCCEEDED,
        "",
        3 * at,
    )
    (note,) = tally.take()[1]
    assert (note.fate, note.at // (60 * SECOND)) == (Fate.RECOVERED, 10)
    assert signature(note.headline) == signature(error)


async def test_an_expired_subtask_of_an_unknown_starter_is_erased_by_any_tag():
    """One that still exists is checked by the command."""
    errors = [(text, "", UNKNOWN) for text in ("expired", "exists")]
    assert await signatures_after(Customer((), dict([TAG])), errors, [1]) == {"exists", ERASED}
    assert await signatures_after(Customer(["eu"], {}), errors) == {"expired", "exists"}


async def test_a_tenant_beyond_the_limit_of_names_is_erased():
    """Its error is counted under `(other)`."""
    errors = [("Bobby has no card", intervals.OTHER, mark(TENANT, "bobby"))]
    assert await signatures_after(Customer(["bobby"], {}), errors) == {ERASED}


@pytest.mark.parametrize("other", [(), (("customer", "8"),)])
async def test_an_error_that_hit_another_customer_later_survives_an_erasure_by_tag(other):
    """The first examples are all of one customer, and everyone has the tag `env`."""

    def errors(text, count, *tags):
        common = (("env", "prod"), *tags)
        return [(text, "", marks_of(spec(tags=(*common, ("n", str(n)))))) for n in range(count)]

    hit = [*errors("shared", 100, TAG), *errors("shared", 1, *other), *errors("own", 100, TAG)]
    assert await signatures_after(Customer((), dict([TAG])), hit) == {"shared", ERASED}


@pytest.mark.parametrize(
    ("hit", "erased", "stays"), [(10, 9, True), (10, 10, False), (100, 18, True), (100, 100, False)]
)
async def test_an_error_stays_while_any_customer_that_it_hit_does(hit, erased, stays):
    """Also once all of its examples are erased. It never outlasts all of them."""
    tagged = (spec(tags=(("customer", str(n)),)) for n in range(hit))
    errors = [("timeout", "", marks_of(one)) for one in tagged]
    *earlier, last = map(customer, range(erased))
    assert ("timeout" in await signatures_after(last, errors, earlier=earlier)) is stays


@pytest.mark.parametrize("owners", [1, 40])
async def test_the_command_says_if_a_text_goes_that_hit_others(owners, capsys):
    """That happens only beyond the owners that are told apart."""
    async with serving("") as edge, Client(str(edge.server.address)) as client:
        recorder, said = edge.server.api.backend.figures.recorder, []
        errors = recorder.archive.errors[recorder.wall // SECOND // 60 * 60]
        for n in range(40):
            marks = {n: mark("customer", str(n % owners)) + mark("order", str(n))}
            hits = Hits(1, first_at=1, examples=[n], marks=marks)
            errors.count(("default", "job", "Bobby has no card"), "", hits)
        *earlier, last = range(min(owners, 19))
        for n in earlier:
            said += (await client.scrub(erased_tags={"customer": str(n)})).also_removed
        report = await Terminal(edge, capsys).ask("erase", "--tag", f"customer={last}", "--yes")
        assert [(one.signature, one.failed) for one in (await client.errors()).groups] == [
            (ERASED, 0)
        ]
    line = "error texts of kind job in pool default: 1, which may have hit others too"
    assert (said, report["also_removed"]) == ([], [line] if owners > 1 else [])


def test_a_tenant_whose_examples_are_all_erased_can_still_be_erased():
    """Erasing only some tasks keeps the signature for the others."""
    errors, group = Errors(), ("pool", "kind", "Bobby has no card")
    for task_id in range(10):
        errors.count(group, "bobby", Hits(1, first_at=1, examples=[task_id]))
    assert errors.erase(Customer((), {}), range(5))
    assert (list(errors.groups), list(errors.examples())) == ([group], [])
    assert errors.erase(Customer(["bobby"], {}), ())
    assert errors.groups == {("pool", "kind", ERASED): {"": Hits(10, first_at=1)}}


@pytest.mark.parametrize("status", [Status.MISSED, Status.SHED])
@pytest.mark.parametrize("fails_later", [False, True])
def test_a_task_recovers_from_an_end_without_an_attempt(status, fails_later):
    """Only its last error counts."""
    tally, task = Tally(), SimpleNamespace(id=1, spec=spec(), history=(), put_back=1)
    tally.is_on = True
    tally.redriven(task, SimpleNamespace(status=status, message="not run", at=1, history=()), 2)
    if fails_later:
        tally.attempt_ended(task, Outcome.FAILED, "broken", 3)
        task.history = (PastAttempt(1, "w", 2, 3, Outcome.FAILED, "broken"),)
    tally.ended([task], Status.SUCCEEDED, "", 4)
    (note,) = (one for one in tally.take()[1] if one.fate is Fate.RECOVERED)
    assert (note.at, note.headline) == ((3, "broken") if fails_later else (1, "not run"))

"""What a redrive forgets of a journal, and what it does with subtasks."""

from __future__ import annotations

import tracemalloc
from unittest.mock import ANY

import pytest
from msgspec.structs import replace

from cronoq_server.engine import Failed, effects, events
from cronoq_server.engine.effects import Done
from cronoq_server.engine.model import (
    SECOND,
    BulkAction,
    EntryKind,
    ErrorReason,
    RetryPolicy,
    Rewind,
    Status,
    TaskFilter,
)
from cronoq_server.engine.mutations import Damage, JournalEntry
from cronoq_server.engine.steps.fold import REDRIVE_MARKER, fold
from cronoq_server.engine.steps.repair import needs_fresh_rows
from tests.engine.journals import (
    DONE,
    FAILED,
    OPEN,
    TIMED_OUT,
    Journals,
    receive,
    sleep,
    subtask,
)

ONCE = RetryPolicy(max_attempts=1)


def start(slots=4, **fields):
    """A world with a worker of protocol 6."""
    return Journals().start(slots, protocol=6, **fields)


def forgotten(answer):
    """The names of the entries that a redrive forgets."""
    return [entry.name for entry in answer.forgotten]


def cause(refusal):
    """Why a task is not redrivable."""
    assert refusal.reason == ErrorReason.NOT_REDRIVABLE
    return dict(refusal.details)["cause"]


@pytest.mark.parametrize("protocol", [5, 6])
def test_failure_with_a_fallback_is_kept(protocol):
    """EN-169: the card is not charged on top of the invoice."""
    world = Journals().start(protocol=protocol)
    world.record("card", failure="declined")
    world.record("invoice")
    world.record("ship", failure="no carrier")
    if protocol == 5:
        world.fail(world.worker, permanent=True)
    else:
        world.give_up(["ship"])

    assert forgotten(world.redrive()) == ["ship"]
    assert world.entries() == {"card": (FAILED, b""), "invoice": (DONE, b"")}


def test_failure_is_kept_if_its_fallback_began_and_recorded_nothing():
    """EN-169."""
    world = start()
    world.record("card", failure="declined")
    world.give_up()

    answer = world.redrive()
    assert (forgotten(answer), answer.repeats_failure) == ([], True)


def test_failure_that_an_earlier_attempt_acted_on_is_kept_whatever_the_worker_lists():
    """EN-169."""
    world = start()
    world.record("card", failure="declined")
    world.record("invoice")
    world.suspend()
    world.give_up(["card"])

    assert forgotten(world.redrive()) == []


def test_dead_letter_keeps_every_outcome_and_its_unread_signals():
    """EN-169."""
    world = start(retry=ONCE)
    for number in "123":
        world.signal(number.encode(), signal_id=number)
    world.record("card", failure="declined")
    world.suspend(receive("one"))
    world.fail(world.worker)

    answer = world.redrive()
    assert (forgotten(answer), answer.unread_signals) == ([], ("go", "go"))
    assert world.signal(b"again", signal_id="3") == Done(False)
    world.suspend(receive("two"), receive("three"))
    assert [world.entries()[name][1] for name in ("one", "two", "three")] == [b"1", b"2", b"3"]


def test_timeout_that_was_skipped_takes_no_later_signal():
    """EN-169: the approval of the small refund does not pay the large one."""
    world = start()
    world.suspend(receive("5000", SECOND))
    world.leap(SECOND)
    world.record("request 5", failure="down")
    world.give_up(["request 5"])
    world.redrive()
    world.signal(b"yes")

    assert world.entries() == {"5000": (TIMED_OUT, b"")}


def test_failure_beside_a_sibling_is_forgotten_alone():
    """EN-169: the sibling began before the handler received the failure."""
    world = start()
    world.record("a", failure="no")
    world.record("b", overlaps=1, withheld=1)
    world.record("after b", withheld=1)
    world.give_up(["a"])

    assert forgotten(world.redrive()) == ["a"]


def test_waits_that_never_woke_are_forgotten_unless_they_succeeded():
    """EN-169."""
    world = start()
    world.suspend(sleep("slept", 0), receive("late", 0), receive("open"))
    world.cancel(world.task)

    assert forgotten(world.redrive()) == ["late", "open"]
    assert list(world.entries()) == ["slept"]


def test_undecodable_signal_is_dropped_by_its_field_and_never_by_the_message():
    """EN-169."""
    world = start()
    world.suspend(receive())
    world.signal(b"bad")
    world.give_up(signal="go")
    assert world.redrive().dropped_signals == ("go",)

    world.suspend(receive())
    world.signal(b"good")
    text = "the signal for 'go' is not decodable: no"
    world.end(world.task, failure=text)
    assert forgotten(world.redrive()) == []


@pytest.mark.parametrize("earlier_end", [None, "suspended", "rejected"])
def test_undecodable_signal_is_kept_only_if_an_earlier_attempt_may_have_used_it(earlier_end):
    """EN-169: a step that a deploy has renamed runs after the signal, but before its wait."""
    world = start()
    world.suspend(receive())
    world.signal(b"bad")
    world.record("renamed")
    world.advance(SECOND)
    if earlier_end == "suspended":
        world.suspend(receive("next"))
        world.signal(b"good")
    elif earlier_end == "rejected":  # The next run has the same number.
        world.nack(world.worker)
        world.advance(5 * SECOND)
    world.give_up(signal="go")
    done = world.redrive()

    assert (done.dropped_signals, done.repeats_failure) == (
        (("go",), False) if earlier_end is None else ((), True)
    )


def test_failed_wait_is_forgotten_although_a_new_step_ran_on_the_way_to_it():
    """EN-169: as the guard of `changed` does after a deploy."""
    world = start()
    world.suspend(receive(timeout=SECOND))
    world.advance(2 * SECOND)
    world.record("guard")
    world.give_up(waits=["go"])

    assert forgotten(world.redrive()) == ["go"]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("go", ["go", "hold", "go", "step:hold"]),
        ("step:go", ["go", "hold", "go", "step:hold"]),
        ("wait:go", ["go", "step:hold"]),
        ("step:hold", ["step:hold"]),
    ],
)
def test_a_prefix_tells_a_wait_from_a_step_of_its_name(name, expected):
    """An entry whose whole name has such a prefix comes first."""
    world = start()
    world.record("go")
    world.record("hold")
    world.suspend(receive())
    world.signal()
    world.record("step:hold")
    world.give_up()

    assert forgotten(world.redrive(Rewind(name))) == expected


def test_marker_of_the_last_release_folds_as_it_did():
    """EN-169."""
    rows = [
        JournalEntry(EntryKind.STEP, "declined", FAILED, 1, 1),
        JournalEntry(EntryKind.STEP, "paid", DONE, 1, 1),
        JournalEntry(EntryKind.SIGNAL, "unread", OPEN, 1, 1),
        JournalEntry(REDRIVE_MARKER, "", DONE, 2, 1),
    ]

    assert [entry.name for entry in fold(rows)] == ["paid"]


def _failed_with_its_subtask():
    world = start()
    world.suspend(subtask())
    (child,) = world.subtasks
    with world.acting_as(child):
        world.record("charge")
        world.record("ship", failure="no carrier")
        world.give_up(["ship"])
    world.give_up(waits=["sub"])
    return world, child


def test_starter_reopens_its_subtask_under_the_same_id_in_one_commit():
    """EN-172."""
    world, child = _failed_with_its_subtask()
    position = world.ledger.position
    answer = world.redrive()

    assert (answer.redriven_subtasks, world.ledger.position) == ((child,), position + 1)
    assert world.view(world.task).waiting_for == (f"subtask {child}",)
    assert [entry.name for entry in fold(world.ledger.journals[child])] == ["charge"]
    world.end(child, b"parcel")
    assert (world.entries(), world.subtasks) == ({"sub": (DONE, b"parcel")}, [child])


@pytest.mark.parametrize("has_ended", [False, True])
def test_starter_takes_up_a_subtask_that_was_redriven_first(has_ended):
    """EN-172."""
    world, child = _failed_with_its_subtask()
    world.redrive(task=child)
    if has_ended:
        world.end(child, b"parcel")
    assert world.redrive().redriven_subtasks == ()
    if not has_ended:
        world.end(child, b"parcel")

    assert world.entries() == {"sub": (DONE, b"parcel")}
    assert world.status(world.task) == Status.RUNNING


def test_cancelled_tree_is_reopened_at_any_depth():
    """EN-172."""
    world = Journals(checks=False).start(protocol=6)
    for _ in range(1100):
        lease = world.lease(world.worker).lease
        world.report(world.worker, events.Suspended(lease, (subtask(),)))
    world.cancel(world.task)

    assert list(world.redrive().redriven_subtasks) == world.subtasks


def test_starter_whose_subtask_is_gone_is_refused_unchanged():
    """EN-172."""
    world, child = _failed_with_its_subtask()
    world.ask(events.Delete(world.call(), child))

    assert cause(world.redrive()) == "subtask_gone"
    assert world.status(world.task) == Status.FAILED
    assert forgotten(world.redrive(Rewind("sub"))) == ["sub"]


def test_subtask_that_ended_after_the_lookup_is_not_redriven_from_old_rows():
    """EN-172."""
    world, child = _failed_with_its_subtask()
    late = world.redrive_event()
    world.redrive(task=child)
    world.end(child, b"parcel")

    assert needs_fresh_rows(world.ask(late))


def test_bulk_redrive_ends_its_page_before_a_tree_that_changed_but_only_once():
    """EN-172."""
    world, child = _failed_with_its_subtask()
    world.redrive(task=child)
    found = tuple(world.ledger.find([world.task], []).values())
    bulk = events.Bulk(world.call(), TaskFilter(), BulkAction.RETRY, 10, found=found)
    late = replace(bulk, histories=world.ledger.histories())
    world.end(child, b"parcel")

    assert world.ask(late) == effects.BulkResult(0, 0, world.task - 1)
    again = replace(late, call=world.call(), after=world.task - 1)
    assert world.ask(again) == effects.BulkResult(1, 0, 0, refused=1, warnings=(ANY,))
    fresh = replace(again, call=world.call(), histories=world.ledger.histories())
    assert world.ask(fresh) == effects.BulkResult(1, 1, 0)


def test_journal_that_another_redrive_has_replaced_is_not_damaged():
    """EN-172: the task was read before a redrive from the start, and its rows after it."""
    world = start()
    world.record("reserve")
    world.record("charge")
    world.give_up()
    late = world.redrive_event()
    world.redrive(Rewind())
    world.give_up()

    refusal = world.ask(replace(late, histories=world.ledger.histories()))
    assert refusal.reason == ErrorReason.NOT_TERMINAL


def test_damaged_rows_are_never_run():
    """EN-172."""
    world, child = _failed_with_its_subtask()
    event = world.redrive_event()
    del event.histories.journals[child]
    assert cause(world.ask(event)) == "damaged"

    event = world.redrive_event(Rewind())
    event.found[world.task] = replace(event.found[world.task], damage=Damage.SPEC)
    assert cause(world.ask(event)) == "damaged"


def test_bulk_redrive_skips_subtasks_and_counts_them():
    """EN-116."""
    world = start()
    world.suspend(subtask())
    (child,) = world.subtasks
    world.end(child, failure="declined")
    world.record("fallback")
    world.give_up()
    found = tuple(world.ledger.find([world.task, child], []).values())
    bulk = events.Bulk(world.call(), TaskFilter(), BulkAction.RETRY, 10, found=found)

    answer = world.ask(replace(bulk, histories=world.ledger.histories()))
    (warning,) = answer.warnings
    assert "same recorded failure" in warning
    assert answer == effects.BulkResult(1, 1, 0, skipped_subtasks=1, warnings=(warning,))
    assert world.status(child) == Status.FAILED


@pytest.mark.parametrize(
    ("name", "names"),
    [
        ("a", ["a", "after a", "go", "nap", "last"]),
        ("b", ["b", "go", "nap", "last"]),
        ("go", ["go", "last"]),
        ("", ["first", "a", "after a", "b", "go", "nap", "last"]),
    ],
)
def test_rewind_forgets_what_began_after_the_entry_and_keeps_its_siblings(name, names):
    """EN-173."""
    world = start()
    world.record("first")
    world.record("a")
    world.record("after a")
    world.record("b", overlaps=2)
    world.signal(b"yes", signal_id="taken")
    world.signal(b"later", name="other", signal_id="unread")
    world.suspend(receive(), sleep(length=0))
    world.record("last")
    world.give_up()
    before, position = list(world.entries()), world.ledger.position

    preview = world.redrive(Rewind(name), dry_run=True)
    assert (forgotten(preview), world.ledger.position) == (names, position)
    assert (preview.dropped_signals, preview.unread_signals) == (("go",), ("other",))
    found = tuple(world.ledger.find([world.task], []).values())
    bulk = events.Bulk(world.call(), TaskFilter(), BulkAction.RETRY, 10, found=found)
    bulk = replace(bulk, histories=world.ledger.histories(), rewind=Rewind(name), dry_run=True)
    assert any("signals that were received" in one for one in world.ask(bulk).warnings)
    assert world.redrive(Rewind(name)) == preview
    assert list(world.entries()) == [each for each in before if each not in names]
    assert world.signal(signal_id="taken") == Done(True)
    assert world.signal(signal_id="unread") == Done(False)
    world.suspend(events.WaitSpec("other", "other"))
    assert world.entries()["other"] == (DONE, b"later")


def test_rewind_to_an_unknown_entry_is_refused():
    """EN-173."""
    world = start()
    world.record("charge")
    world.give_up()

    assert world.redrive(Rewind("chrage")).reason == ErrorReason.INVALID_FIELD


def test_rewind_cancels_the_live_subtask_that_it_forgets():
    """EN-173."""
    world, child = _failed_with_its_subtask()
    world.redrive(task=child)

    assert world.redrive(Rewind("sub")).cancelled_subtasks == (child,)
    assert world.status(child) == Status.CANCELLED


def test_rewind_keeps_a_sibling_that_an_earlier_rewind_repeated():
    """EN-173: the parts of an `all` still ran beside each other."""
    world = start()
    world.suspend(sleep("a", 0), sleep("b", 0))
    for name in "abba":
        world.suspend(sleep("later", 0))
        world.give_up()

        assert forgotten(world.redrive(Rewind(name))) == [name, "later"]
        world.suspend(sleep(name, 0))


@pytest.mark.parametrize("repeated_by", ["retry", "redrive", "rewind"])
@pytest.mark.parametrize(("overlaps", "names"), [(1, ["label"]), (0, ["label", "debit"])])
def test_rewind_places_a_repeated_step_by_its_earlier_try(repeated_by, overlaps, names):
    """EN-173: a debit that began beside the label is not made twice because it once failed."""
    world = start()
    world.record("order")
    world.record("label")
    is_retry = repeated_by == "retry"
    world.record("debit", failure="down", overlaps=overlaps, will_retry=is_retry, tries=1)
    if is_retry:
        world.suspend()
    else:
        world.give_up(["debit"])
        world.redrive(Rewind("debit") if repeated_by == "rewind" else None)
    world.record("debit")
    world.record("ship")
    world.give_up()

    assert "debit" in forgotten(world.redrive(Rewind("order"), dry_run=True))
    assert forgotten(world.redrive(Rewind("label"))) == [*names, "ship"]


def fail_and_retry(world):
    """Ends an attempt without a record, and starts the next."""
    world.fail(world.worker)
    world.redrive()


@pytest.mark.parametrize("failure", [None, "down"])
def test_rewind_keeps_a_step_that_only_a_sibling_has_named(failure):
    """EN-173: the debit began after the order, and before the label and its print."""
    world = start(retry=ONCE)
    world.record("order")
    world.record("label", failure=failure, siblings=("debit",))
    world.record("print")
    fail_and_retry(world)
    world.record("debit")
    world.record("ship")
    world.give_up()

    assert "debit" in forgotten(world.redrive(Rewind("order"), dry_run=True))
    assert forgotten(world.redrive(Rewind("print"), dry_run=True)) == ["print", "ship"]
    assert forgotten(world.redrive(Rewind("label"))) == ["label", "print", "ship"]


def test_siblings_stay_siblings_when_they_are_rewound_in_turn():
    """EN-173: after the first attempt, each runs only beside the replay of the other."""
    world = start()
    world.record("label")
    world.record("debit", overlaps=1)
    for name in ("label", "debit") * 3:
        world.give_up()
        assert forgotten(world.redrive(Rewind(name))) == [name]
        world.record(name)


@pytest.mark.parametrize("is_replayed", [False, True])
def test_rewind_keeps_a_sibling_whose_failure_was_replayed_beside_the_entry(is_replayed):
    """EN-173: if the debit could have run beside the label's last try but did not, it follows."""
    world = start(retry=ONCE)
    world.record("debit", failure="down", siblings=("label",))
    world.fail(world.worker) if is_replayed else world.give_up(["debit"])
    world.redrive()
    world.record("label", withheld=int(is_replayed))
    world.give_up(["debit"])
    world.redrive()
    world.record("debit")
    world.give_up()

    assert ("debit" in forgotten(world.redrive(Rewind("label")))) != is_replayed


@pytest.mark.parametrize("between", ["step", "wait"])
def test_sibling_that_new_code_runs_after_a_forgotten_entry_is_forgotten(between):
    """EN-173: a name counts only against the steps of its attempt."""
    world = start(retry=ONCE)
    world.record("label", siblings=("debit",))
    fail_and_retry(world)
    world.record("new") if between == "step" else world.suspend(sleep("new", 0))
    fail_and_retry(world)
    world.record("debit")
    world.give_up()

    assert forgotten(world.redrive(Rewind("label"))) == ["label", "new", "debit"]


@pytest.mark.parametrize("fails_again", [False, True])
def test_former_siblings_that_one_attempt_ran_in_turn_are_rewound_together(fails_again):
    """EN-173: both failed side by side, and new code passes the account to the debit."""
    world = start()
    world.record("account", failure="down", will_retry=True, tries=1)
    world.record("debit", failure="down", will_retry=True, tries=1, overlaps=1)
    world.suspend()
    world.record("account")
    if fails_again:
        world.record("debit", failure="down", will_retry=True, tries=2)
        world.suspend()
    world.record("debit")
    world.give_up()

    answer = world.redrive(Rewind("account"))
    assert (forgotten(answer), answer.warnings) == (["account", "debit"], ())


@pytest.mark.parametrize("is_named", [False, True])
def test_rewind_warns_of_a_step_that_it_cannot_place(is_named):
    """EN-173: the debit may have begun before the label's receipt, but not the shipping."""
    world = Journals().start(protocol=8, retry=ONCE)
    world.record("order")
    world.record("pack")
    world.record("label", siblings=("debit",) if is_named else ())
    fail_and_retry(world)
    world.record("debit")
    world.record("ship")
    world.give_up()
    found = tuple(world.ledger.find([world.task], []).values())
    bulk = events.Bulk(world.call(), TaskFilter(), BulkAction.RETRY, 10, found=found)

    assert not world.redrive(Rewind("order"), dry_run=True).warnings
    single = world.redrive(Rewind("label"), dry_run=True)
    many = world.ask(replace(bulk, histories=world.ledger.histories(), rewind=Rewind("label")))

    assert len(single.warnings) == len(many.warnings) == (0 if is_named else 1)
    assert all(warning.endswith(": debit") for warning in single.warnings)


@pytest.mark.parametrize("has_record", [False, True])
def test_rewind_warns_of_an_unfinished_sibling_whose_key_changes(has_record):
    """EN-174: the debit was interrupted, or waits for its next try."""
    world = Journals().start(protocol=8, retry=ONCE)
    world.record("order")
    world.record("label", siblings=("debit",))
    if has_record:
        world.record("debit", failure="down", will_retry=True, tries=1, overlaps=1)
    world.give_up()
    found = tuple(world.ledger.find([world.task], []).values())
    bulk = events.Bulk(world.call(), TaskFilter(), BulkAction.RETRY, 10, found=found)

    assert not world.redrive(dry_run=True).warnings
    assert not world.redrive(Rewind("order"), dry_run=True).warnings
    (single,) = world.redrive(Rewind("label"), dry_run=True).warnings
    many = world.ask(replace(bulk, histories=world.ledger.histories(), rewind=Rewind("label")))

    assert single.endswith("new idempotency keys: debit")
    assert len(many.warnings) == 1


def test_rewind_warns_of_a_sibling_that_no_record_had_room_for():
    """EN-173: one step of a wide fan-out succeeds per attempt; the last was not named at first."""
    names = tuple(f"{index:0255}" for index in range(35))
    world = start(retry=ONCE)
    for index, name in enumerate(names):
        world.record(name, siblings=names[index + 1 :][:32])
        fail_and_retry(world)
    world.suspend(sleep("pause", 0))
    world.record("ship")
    world.give_up()

    (warning,) = world.redrive(Rewind(names[0])).warnings
    assert warning.endswith(f": {names[33]}, {names[34]}")


def test_folding_a_journal_does_not_index_its_siblings():
    """Every attempt of a wide fan-out names them again, and fetches the journal."""
    world = start(retry=ONCE)
    for index in range(10):
        world.record(f"step-{index}", siblings=tuple(map(str, range(1000))))
        fail_and_retry(world)
    rows = world.ledger.journals[world.task]
    tracemalloc.start()
    try:
        fold(rows)
        assert tracemalloc.get_traced_memory()[1] < 300_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("fails_twice", [False, True])
def test_rewind_warns_of_a_step_that_an_older_worker_may_have_run_beside_a_chain(fails_twice):
    """EN-173: it names no siblings, so the debit only seems to follow the print."""
    world = start(retry=ONCE)
    world.record("label")
    if fails_twice:
        fail_and_retry(world)
    world.record("print")
    fail_and_retry(world)
    world.record("debit")
    world.record("ship")
    world.give_up()

    (warning,) = world.redrive(Rewind("label")).warnings
    assert warning.endswith(": print, debit" if fails_twice else ": debit")


@pytest.mark.parametrize("overlaps", [0, 1])
def test_rewind_warns_of_a_sibling_whose_second_try_an_older_worker_did_not_record(overlaps):
    """EN-173: a first try beside the label does not explain why the debit is forgotten."""
    world = start(retry=ONCE)
    world.record("label")
    world.record("debit", failure="down", tries=1, will_retry=True, overlaps=overlaps)
    fail_and_retry(world)
    world.record("print")
    fail_and_retry(world)
    world.record("debit")
    world.give_up()

    (warning,) = world.redrive(Rewind("label")).warnings
    assert warning.endswith(": print, debit" if overlaps else ": print")


def test_rewind_keeps_a_sibling_of_an_earlier_try_of_the_entry():
    """EN-173: the two steps succeed in different attempts, and neither in the one they shared."""
    world = start()
    world.record("label", failure="down", will_retry=True, tries=1)
    world.record("debit", failure="down", overlaps=1)
    world.suspend()
    world.record("label")
    world.give_up(["debit"])
    world.redrive(Rewind("debit"))
    world.record("debit")
    world.give_up()

    assert forgotten(world.redrive(Rewind("label"))) == ["label"]


def test_try_from_before_an_entry_began_is_not_its_sibling():
    """EN-173: new code looks up an account for the debit, and each rewind repeats both."""
    world = start()
    world.record("debit", failure="no account")
    world.give_up(["debit"])
    world.redrive()
    for _ in range(2):
        world.record("account")
        world.record("debit")
        world.give_up()

        assert forgotten(world.redrive(Rewind("account"))) == ["account", "debit"]


def test_try_that_followed_a_forgotten_failure_is_not_its_sibling():
    """EN-173: old code went on without an account, and new code insists on one."""
    world = start()
    world.record("account", failure="down")
    world.record("debit", failure="no account")
    for name in ("debit", "account"):
        world.give_up([name])
        assert forgotten(world.redrive()) == [name]
    world.record("account")
    world.record("debit")
    world.give_up()

    assert forgotten(world.redrive(Rewind("account"))) == ["account", "debit"]


def test_wait_that_opens_again_has_not_acted_on_the_failure_of_its_sibling():
    """EN-169: the server reopens the subtask, and the handler reopens the sleep afterwards."""
    world = start()
    world.suspend(subtask(), sleep("pause", SECOND))
    (child,) = world.subtasks
    world.end(child, failure="down")
    world.cancel(world.task)
    world.redrive()
    world.end(child, failure="still down")
    world.suspend(sleep("pause", 0))
    world.give_up(waits=["sub"])

    assert world.redrive().redriven_subtasks == (child,)


@pytest.mark.parametrize("between", ["step", "wait"])
def test_forgotten_wait_that_new_code_opens_later_has_left_its_siblings(between):
    """EN-173."""
    world = start()
    world.suspend(sleep("a", 0), sleep("b", 0))
    world.give_up()
    world.redrive(Rewind("b"))
    if between == "step":
        world.record("new")
    else:
        world.suspend(sleep("new", 0))
    world.suspend(sleep("b", 0))
    world.give_up()

    assert forgotten(world.redrive(Rewind("a"))) == ["a", "new", "b"]


@pytest.mark.parametrize("names", [("b", "new"), ("new", "b")])
def test_part_that_new_code_adds_stays_beside_the_one_that_opens_again(names):
    """EN-173."""
    world = start()
    world.suspend(sleep("a", 0), sleep("b", 0))
    world.give_up()
    world.redrive(Rewind("b"))
    world.suspend(*(sleep(name, 0) for name in names))
    world.give_up()

    for name in names:
        assert forgotten(world.redrive(Rewind(name), dry_run=True)) == [name]


def test_parts_that_new_code_opens_in_turn_are_no_longer_siblings():
    """EN-173."""
    world = start()
    world.suspend(sleep("a", 0), sleep("b"), sleep("c"))
    world.cancel(world.task)
    world.redrive()
    world.suspend(sleep("b", 0))
    world.suspend(sleep("c", 0))
    world.give_up()

    assert forgotten(world.redrive(Rewind("b"))) == ["b", "c"]


@pytest.mark.parametrize("has_fallback", [False, True])
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_redrive_warns_of_a_kept_failure_that_nothing_followed(is_cancelled, has_fallback):
    """EN-169: a fallback may have begun without a record, so the failure cannot be forgotten."""
    world = start(retry=ONCE)
    world.suspend(subtask())
    world.end(world.subtasks[0], failure="declined")
    if has_fallback:
        world.record("invoice")
    if is_cancelled:
        world.cancel(world.task)
    else:
        world.fail(world.worker)
    found = tuple(world.ledger.find([world.task], []).values())
    bulk = events.Bulk(world.call(), TaskFilter(), BulkAction.RETRY, 10, found=found)

    single = world.redrive(dry_run=True)
    assert not world.redrive(Rewind("sub"), dry_run=True).warnings
    many = world.ask(replace(bulk, histories=world.ledger.histories()))

    assert forgotten(single) == []
    assert len(single.warnings) == len(many.warnings) == (0 if has_fallback else 1)
    assert all("'sub'" in warning for warning in single.warnings)


def test_rewind_to_the_start_empties_a_full_journal():
    """EN-173."""
    world = Journals(max_journal_rows=3).start(protocol=6)
    for name in "abcd":
        world.record(name)
    world.report(world.worker, events.CancelledByWorker(world.held))
    world.redrive(Rewind())
    world.record("a")
    world.record("b")

    assert world.status(world.task) == Status.RUNNING


def test_only_a_rewind_changes_the_keys_of_steps_without_a_record():
    """EN-174."""
    world = start()

    def generations():
        entries = fold(world.ledger.journals[world.task])
        return world.lease_of(world.task).generation, {e.name: e.generation for e in entries}

    world.record("kept", failure="no", duration=1)
    world.record("again", duration=1)
    world.give_up()
    world.redrive()
    assert generations() == (0, {"kept": 0, "again": 0})

    world.give_up()
    world.redrive(Rewind("again"))
    assert generations() == (1, {"kept": 0})

    world.give_up(["kept"])
    world.redrive()
    assert (generations(), world.entries()) == ((1, {"kept": 0}), {"kept": (OPEN, b"")})
    world.record("kept", duration=1)
    world.suspend()
    assert generations() == (1, {"kept": 0})


def test_rewind_changes_the_keys_of_a_task_without_a_journal():
    """EN-174."""
    world = start()
    world.give_up()
    world.redrive(Rewind())

    assert world.lease_of(world.task).generation == 1


@pytest.mark.parametrize("dry_run", [False, True])
def test_bulk_redrive_says_why_it_refuses(dry_run):
    """EN-116: by the refusal's cause, or else its reason."""
    world = start()
    world.record("order")
    world.give_up()
    (stored,) = world.ledger.find([world.task], []).values()
    for task, why in (stored, "no entry"), (replace(stored, damage=Damage.SPEC), "damaged"):
        bulk = events.Bulk(world.call(), TaskFilter(), BulkAction.RETRY, 10, found=(task,))
        bulk = replace(bulk, histories=world.ledger.histories(), rewind=Rewind("ship"))
        (warning,) = world.ask(replace(bulk, dry_run=dry_run)).warnings
        assert why in warning


def quoted_and_booked(first_try="succeeded"):
    """`book` began after `a`, beside `b`. The task has just gone back to `a`."""
    world = start()
    world.record("a")
    world.record("b", overlaps=1, siblings=("book",))
    if first_try == "succeeded":
        world.record("book", overlaps=1)
    elif first_try == "failed":
        world.record("book", overlaps=1, failure="busy", tries=1, will_retry=True)
    world.give_up()
    world.redrive(Rewind("a"))
    return world


@pytest.mark.parametrize("is_quoted_again", [False, True])
@pytest.mark.parametrize("first_try", ["succeeded", "failed", "unrecorded"])
def test_a_second_rewind_forgets_a_step_that_has_changed_its_input(first_try, is_quoted_again):
    """EN-173: `book` takes the first of two quotes: `a` at first, and then the replayed `b`."""
    world = quoted_and_booked(first_try)
    if is_quoted_again:
        world.record("a", siblings=("book",))
    world.record("book", overlaps=int(is_quoted_again))
    world.record("confirm")
    world.give_up()

    answer = world.redrive(Rewind("b"))
    assert forgotten(answer) == ["b", "book", "confirm"]
    assert any(w.endswith("new idempotency keys: book") for w in answer.warnings)


def test_a_second_rewind_keeps_a_step_that_follows_the_same_steps_again():
    """EN-173: `book` waits for `a` in both runs, so only new code could make it use `b`."""
    world = quoted_and_booked()
    world.record("a")
    world.record("book")
    world.give_up()
    assert any("earlier redrive" in warning for warning in bulk_warnings(world, Rewind("b")))

    answer = world.redrive(Rewind("b"))
    assert forgotten(answer) == ["b"]
    (warning,) = answer.warnings
    assert warning.endswith("after an earlier redrive: a, book")


def test_a_redrive_warns_of_an_attempt_that_a_drain_left_unreported():
    """EN-169: the report that names its steps never arrived."""
    world = start()
    world.record("card", failure="declined")
    world.beat(world.worker, *world.out[world.worker])
    world.step(events.SlotsSet(world.worker, 0))
    world.checks = False  # a new leader would find the retry due already
    world.lose(world.worker, clean=True)
    world.advance(120 * SECOND)
    world.worker = world.join(protocol=6)
    world.give_up(["card"], ["card"])
    assert ["fallback" in warning for warning in world.redrive().warnings] == [True]


@pytest.mark.parametrize("is_lost_earlier", [False, True])
@pytest.mark.parametrize("is_wait", [False, True])
def test_a_redrive_warns_of_a_lost_attempt_that_may_have_begun_a_fallback(is_wait, is_lost_earlier):
    """EN-169: a dead worker names no steps. One that died before the failure began no fallback."""
    world = start()

    def lose_worker():
        world.lose(world.worker)
        world.advance(120 * SECOND)
        world.worker = world.join(protocol=6)

    if is_lost_earlier:
        lose_worker()
    if is_wait:
        world.suspend(receive("card", 0))
    else:
        world.record("card", failure="declined")
    if not is_lost_earlier:
        lose_worker()
    world.give_up(["card"], ["card"])

    assert any("fallback" in warning for warning in bulk_warnings(world)) != is_lost_earlier
    answer = world.redrive()
    assert forgotten(answer) == ["card"]
    assert ["fallback" in warning for warning in answer.warnings] == [True] * (not is_lost_earlier)


@pytest.mark.parametrize("named_by", ["", "card", "stock"])
def test_a_redrive_warns_of_a_fallback_that_left_no_record(named_by):
    """The last attempt did not get as far. A step that a record names had begun before."""
    world = start()
    for name, failure in ("stock", None), ("card", "declined"):
        world.record(name, failure=failure, siblings=("invoice",) if name == named_by else ())
    world.report(world.worker, Failed(world.held, "broken", tried=("invoice",)))
    world.advance(10 * SECOND)
    world.give_up(["card"])
    assert any("fallback" in warning for warning in bulk_warnings(world)) == (not named_by)
    answer = world.redrive()
    assert forgotten(answer) == ["card"]
    assert [text.rpartition(": ")[2] for text in answer.warnings] == (
        [] if named_by else ["invoice"]
    )


def bulk_warnings(world, rewind=None):
    """Those of a dry run for the task."""
    found = tuple(world.ledger.find([world.task], []).values())
    bulk = events.Bulk(world.call(), TaskFilter(), BulkAction.RETRY, 10, found=found)
    bulk = replace(bulk, histories=world.ledger.histories(), rewind=rewind, dry_run=True)
    return world.ask(bulk).warnings

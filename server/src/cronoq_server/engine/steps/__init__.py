"""Durable steps: journals, waits, signals, subtasks, compensation and restarts.

## Theory of operation

Nobody saves a handler's stack. A task that waits or fails loses its attempt, and the next attempt
calls the handler from its first line. What carries over is the *journal*: the result of every step
and wait, by name. The work is split between the worker, which alone knows the handler's code, and
the engine, which alone decides what is recorded.

The engine appends *rows* and never changes one. A wait has a row for its opening and one for its
end, and a step has one for each recorded try. `fold` reduces the rows to one *entry* per name, and
an attempt begins with those entries. The SDK then answers each call of the handler:

    the call's name has    a step                            a wait
    an outcome             returns or raises it at once      returns or raises it at once
    no outcome             runs, reports a record, and       ends the attempt with a report
                           returns after the receipt         that asks for the wait

Passing the calls that have an outcome is the *replay*. Three rules make it safe:

1. The receipt of a record follows its commit, so a handler never acts on a result that a later
   attempt could miss. If the worker dies before that, the step runs again.
2. A task has open waits only while it is suspended. So a running attempt has seen every outcome in
   its journal, and the engine, not the replay, decides which wait of a `first` has won.
3. The first failed step or suspension is the attempt's *verdict*. The SDK reports it even if the
   handler catches the exception, since the handler has then taken a path that no replay would take.

## Example

    payment = await attempt.step("charge", charge)
    await attempt.sleep("cool", 60)
    address = await attempt.receive("address")
    await attempt.step("ship", ship, address)

    attempt 1   charge RUNS ── cool SUSPENDS
    attempt 2   charge ─────── cool ─────────── address SUSPENDS
    attempt 3   charge ─────── cool ─────────── address ──────────── ship RUNS, and raises
    attempt 4   charge ─────── cool ─────────── address ──────────── ship RUNS ── returns

| event | rows | the task is then |
| --- | --- | --- |
| Attempt 1 records `charge`. | 1: step, done | running |
| It asks for the sleep, and ends. | 2: sleep, open | scheduled, without a slot |
| A client sends `address` early. | 3: signal, unread | scheduled |
| The timer fires. | 4: sleep, done | ready |
| Attempt 2 asks for the receive. | 5: receive, open; 6: done, by row 3 | ready in the same step |
| `ship` raises in attempt 3. | none | retrying |
| Attempt 4 records `ship`. | 7: step, done | running, and then succeeded |

Attempt 2 suspends although its signal is there: only the engine gives a signal to a receive.
Attempt 4 begins with the same entries as attempt 3, so `ship` runs again and `charge` does not.

The task needed four attempts with a budget of three, because each wait renews the budget. So does a
recorded step, unless the attempt then fails at the same *place* (a step's name, or a number of
calls) as the one before it; see `budget`.

## Modules

| module | responsibility |
| --- | --- |
| `journal`, `table` | what stays in memory: counts, open waits and unread signals |
| `recording` | appends an attempt's records, and serves its journal |
| `fold`, `cache` | rows into entries; small journals, which travel with the lease |
| `suspension`, `waits` | suspends and wakes a task; opens and ends each wait |
| `signals`, `subtasks` | what ends a receive; admits subtasks |
| `keys` | what the step keys of subtasks and occurrences begin with |
| `budget` | renews the attempt budget |
| `closing`, `compensation` | the end of a task with a journal |
| `restart` | begins a new journal |
| `repair`, `reopening`, `deferral` | what a redrive forgets and reopens, and when it goes on |
| `registrations` | whether the compensations that it keeps still fit |

The worker's half is written once per SDK; Python's begins at `cronoq/steps/_journal.py`.
"""

# Redrives on a real server: an outcome that the handler has acted on never changes.
# A task's payload is its script. `ran` lists every step whose function began since the last check.

- name: handled-failure-stays
  title: A failure that led to a fallback is kept, and a dry run changes nothing
  levels: [client, steps]
  rules: [WP-80]
  cluster: {}
  steps:
    - workflows: {}
    - start: order
      calls:
        - op: step
          name: card
          does: {act: by_run, counter: card, runs: &fails-once [{act: permanent, message: down}, {act: complete, output: 1}]}
          fallback: [{op: step, name: invoice, does: {act: complete, output: invoiced}}]
        - &ship {op: step, name: ship, does: {act: by_run, counter: ship, runs: *fails-once}}
    - reaches: order
      status: failed
    - ran: [card, invoice, ship]
    - for_each: [{dry: true}, {dry: false}]
      steps:
        - on_task: redrive
          task: order
          with: {dry_run: "{dry}"}
          expect:
            redriven: true
            forgotten: [{name: ship, kind: step, state: failed}]
            forgotten_count: 1
            repeated_steps: []
            repeats_failure: false
    - on_task: result
      task: order
      expect: {output: [[invoiced], 1]}
    - ran: [ship]
    - on_task: redrive
      task: order
      expect: {redriven: false}

- name: handled-timeout-stays
  title: An approval that timed out and was skipped does not take a later approval's signal
  levels: [client, steps]
  rules: [WP-80]
  cluster: {}
  steps:
    - workflows: {}
    - start: refunds
      calls:
        - {op: receive, signal: approval, name: refund-5000, timeout: 0.01, catch: true}
        - {op: step, name: request-5}
        - *ship
        - {op: receive, signal: approval, name: refund-5}
    - reaches: refunds
      status: failed
    - on_task: retry
      task: refunds
      expect: {changed: true}
    - on_task: signal
      task: refunds
      with: {name: approval, payload: approved}
    - on_task: result
      task: refunds
      expect: {output: [{error: receive_timeout}, null, 1, approved]}
    - ran: [request-5, ship, ship]

- name: undone-work
  title: After an undo, a plain redrive repeats the failure and reports that; from an entry, it starts there
  levels: [client, steps]
  rules: [WP-80, WP-88]
  cluster: {}
  steps:
    - workflows: {}
    - start: trip
      calls:
        - {op: step, name: quote}
        - {op: step, name: book}
        - {op: step, name: pay, does: {act: by_run, counter: pay, runs: *fails-once}, fallback: [{op: step, name: undo}], rethrow: true}
    - fact: step_ran
      like: {name: book}
      as: booked
    - reaches: trip
      status: failed
    - ran: [quote, pay, undo]
    - on_task: redrive
      task: trip
      expect: {redriven: true, forgotten: [], repeats_failure: true}
    - reaches: trip
      status: failed
      attempt: 2
    - ran: []
    - on_task: redrive
      task: trip
      with: {from_entry: unknown}
      fails: {}
    - on_task: redrive
      task: trip
      with: {from_entry: book}
      expect: {forgotten: [{name: book}, {name: pay}, {name: undo}], repeated_steps: [book, undo], repeats_failure: false}
    - on_task: result
      task: trip
    - fact: step_ran
      like: {name: book, idempotency_key: {not: "{booked.idempotency_key}"}}
    - ran: [pay]

- name: key-outlasts-a-plain-redrive
  title: A step has the same idempotency key after a retry and a plain redrive
  levels: [client, steps]
  rules: [WP-88]
  cluster: {}
  steps:
    - workflows: {}
    - start: order
      calls: [{op: step, name: charge, does: {act: by_run, counter: charge, runs: [{act: fail}, {act: permanent}, {act: complete}]}}]
    - fact: step_ran
      like: {idempotency_key: {size: {at_least: 20}}}
      as: charged
    - reaches: order
      status: failed
    - on_task: redrive
      task: order
    - facts: step_ran
      count: 2
      expect: {each: {idempotency_key: "{charged.idempotency_key}"}}

- name: subtask-is-kept
  title: A failed subtask goes on under its own id and journal, whichever task is redriven first
  levels: [client, steps]
  rules: [WP-80]
  cluster: {}
  steps:
    - workflows: {}
    - for_each:
        - {key: starter-only, order: [starter]}
        - {key: starter-first, order: [starter, subtask]}
        - {key: subtask-first, order: [subtask, starter]}
      steps:
        - start: "{key}"
          calls: &starts-fulfil
            - {op: subtask, task: {kind: fulfil, payload: {act: script, calls: [{op: step, name: charge}, *ship]}}}
        - reaches: "{key}"
          status: failed
          as: failed
        - set: ids
          to: {starter: "{failed.task.task_id}", subtask: "{failed.entries.0.task_id}"}
        - ran: [charge, ship]
        # Not awaited: a subtask that its starter has redriven is refused while it is live.
        - on_task: retry
          task: "{ids.{order.0}}"
          expect: {changed: true}
        - send: retry
          with: {target: {id: "{ids.{order.-1}}"}}
        - reaches: "{key}"
          status: succeeded
        - ran: [ship]
        - ask: list
          with: {filter: {}, starter: "{ids.starter}"}
          expect: {tasks: [{task_id: "{ids.subtask}", status: succeeded}]}

- name: whole-tree
  title: A starter's redrive reopens its whole tree, or is refused if a subtask is gone
  levels: [client, steps]
  rules: [WP-80]
  cluster: {}
  steps:
    - workflows: {}
    - start: deep
      calls: [{op: subtask, task: {kind: middle, payload: {act: script, calls: *starts-fulfil}}}]
    - reaches: deep
      status: failed
    - on_task: redrive
      task: deep
      expect: {forgotten: [{name: middle, kind: subtask}], redriven_subtasks: {size: 2}}
    - on_task: result
      task: deep
      expect: {output: [[[null, 1]]]}
    - ran: [charge, ship, ship]
    - start: orphan
      calls: *starts-fulfil
    - reaches: orphan
      status: failed
      as: failed
    - on_task: delete
      task: "{failed.entries.0.task_id}"
    - for_each: [{command: redrive}, {command: retry}]
      steps:
        - on_task: "{command}"
          task: orphan
          fails: {type: not_redrivable, family: conflict, details: {cause: subtask_gone}}
    - reaches: orphan
      status: failed
      attempt: "{failed.task.attempt}"

- name: signals-are-kept
  title: Unread signals and their ids outlast a redrive; only an undecodable one is dropped
  levels: [client, steps]
  rules: [WP-54]
  cluster: {}
  steps:
    - workflows: {}
    - start: inbox
      task: {retry: {max_attempts: 1}}
      calls:
        - {op: receive, signal: open}
        - {op: receive, signal: item, name: item-1}
        - {op: step, name: file, does: {act: by_run, counter: file, runs: [{act: fail}, {act: complete}]}}
        - {op: receive, signal: item, name: item-2}
        - {op: receive, signal: item, name: item-3}
        - {op: receive, signal: count, integer: true}
    - for_each: [{item: x}, {item: y}, {item: z}]
      steps:
        - on_task: signal
          task: inbox
          with: {name: item, payload: "{item}", signal_id: "{item}"}
    - on_task: signal
      task: inbox
      with: {name: open}
    - reaches: inbox
      status: dead_lettered
    - on_task: redrive
      task: inbox
      expect: {forgotten: [], dropped_signals: [], unread_signals: [item, item]}
    - on_task: signal
      task: inbox
      with: {name: item, payload: again, signal_id: z}
      expect: {duplicate: true}
    - on_task: signal
      task: inbox
      with: {name: count, payload: seven}
    - reaches: inbox
      status: failed
    - on_task: redrive
      task: inbox
      expect: {forgotten: [{name: count}], dropped_signals: [count]}
    - on_task: signal
      task: inbox
      with: {name: count, payload: 7}
    - on_task: result
      task: inbox
      expect: {output: [null, x, null, y, z, 7]}

- name: suspension-that-never-woke
  title: A timeout that the handler never received is forgotten
  levels: [client, steps]
  cluster: {}
  steps:
    - workflows: {}
    - start: asleep
      calls:
        - op: all_settled
          calls: [{op: receive, signal: late, timeout: 0.01}, {op: receive, signal: kept}, {op: receive, signal: open}]
    - on_task: signal
      task: asleep
      with: {name: kept}
    - reaches: asleep
      entries: {some: {name: late, state: timed_out}}
    - on_task: cancel
      task: asleep
    - on_task: redrive
      task: asleep
      expect: {forgotten: {unordered: [{name: late}, {name: open}]}, dropped_signals: []}

- name: from-the-start
  title: A redrive from the start cancels the live subtasks and forgets the signal ids that it drops
  levels: [client, steps]
  cluster: {}
  steps:
    - workflows: {}
    - start: order
      calls:
        - {op: receive, signal: go}
        - {op: subtask, task: {kind: fulfil, payload: {act: script, calls: [*ship, {op: receive, signal: never}]}}}
    - on_task: signal
      task: order
      with: &go {name: go, signal_id: once}
    - reaches: order
      status: failed
      as: failed
    - set: subtask
      to: "{failed.entries.-1.task_id}"
    - on_task: retry
      task: "{subtask}"
    - reaches: "{subtask}"
      status: blocked
    - on_task: redrive
      task: order
      with: {from_start: true}
      expect: {forgotten_count: 2, dropped_signals: [go], cancelled_subtasks: ["{subtask}"], redriven_subtasks: []}
    - reaches: "{subtask}"
      status: cancelled
    - on_task: signal
      task: order
      with: *go
      expect: {duplicate: false}
    - reaches: order
      entries: {some: {name: fulfil, task_id: {not: "{subtask}"}}}

- name: in-bulk
  title: A bulk redrive skips and counts subtasks, and can start from an entry
  levels: [client, steps]
  cluster: {}
  steps:
    - workflows: {}
    - start: handled
      calls: [{op: subtask, task: {kind: optional, payload: {act: permanent}}, catch: true}]
    - start: unhandled
      calls: *starts-fulfil
    - reaches: handled
      status: succeeded
    - reaches: unhandled
      status: failed
    - ask: bulk
      with: {action: retry, filter: &failed {statuses: [failed]}, dry_run: true}
      expect: {matched: 1, changed: 0, skipped_subtasks: 2}
    - ask: bulk
      with: {action: retry, filter: *failed}
      expect: {changed: 1}
    - on_task: result
      task: unhandled
    - ran: [charge, ship, ship]
    - ask: list
      with: {filter: *failed}
      expect: {tasks: [{kind: optional, attempt: 1}]}
    - start: with-entry
      calls: [{op: step, name: quote}, {op: step, name: book}, *ship]
    - start: without-entry
      calls: [{op: do, does: {act: permanent}}]
    - reaches: with-entry
      status: failed
    - reaches: without-entry
      status: failed
    - ask: redrive_many
      with: {filter: *failed, from_entry: book}
      expect: {matched: 2, changed: 1, refused: 1, skipped_subtasks: 1}
    - on_task: result
      task: with-entry
    - ran: [quote, book, ship, book, ship]

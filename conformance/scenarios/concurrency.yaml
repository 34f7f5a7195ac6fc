# Steps under each language's own concurrency. `script: N` is lease N of task 1000 + N.

- name: failure-beside-a-step
  title: A step's failure, new or replayed, reaches the handler once its sibling is recorded
  levels: [steps]
  rules: [WP-53]
  steps:
    - script_worker: &v6 {protocol_version: 6}
    - script: 1
      calls:
        - op: group
          branches:
            - [&slow {op: step, name: slow, does: {act: block}}]
            - [&bad {op: step, name: bad, does: {act: permanent, message: declined}}]
          fallback: &undo [{op: subtask, task: {kind: undo}}]
      reports: [{record: {name: bad, failure: declined}}]
    - barrier: 2
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete, output: 1}}
    - reports: s
      expect: &undone [{record: {name: slow, output: "1"}}, {suspend: {waits: [{name: undo}]}}]
    - script: 3
      calls: [{op: group, branches: [[*slow], [*bad]], fallback: *undo}]
      journal: [{name: bad, state: failed, message: declined}]
    - fact: step_ran
      like: {task_id: "1003", name: slow}
    - barrier: 4
    - ask: finish_attempt
      with: {task_id: "1003", behaviour: {act: complete, output: 1}}
    - reports: s
      expect: *undone

- name: retryable-beside-a-step
  title: A retryable error lets its sibling finish, and the attempt fails with that error
  levels: [steps]
  rules: [WP-53]
  steps:
    - script_worker: *v6
    - script: 1
      calls:
        - op: group
          branches:
            - [*slow, {op: step, name: never}]
            - [{op: step, name: busy, does: {act: fail, message: later, retry_after: 3}}]
    - fact: step_ran
      like: {name: busy}
    - barrier: 2
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{record: {name: slow}}, {fail: {permanent: false, message: {contains: later}, retry_after_s: 3}}]
    - no_fact: step_ran
      like: {name: never}

- name: rewind-beside-a-retry
  title: Going back to a step keeps a sibling whose try left no record, but no later step
  levels: [client, steps]
  rules: [WP-81]
  cluster: {}
  steps:
    - workflows: {}
    - start: order
      calls:
        - {op: step, name: first}
        - op: group
          branches:
            - [*slow]
            - - op: step
                name: debit
                does: {act: by_run, counter: debit, runs: [{act: fail, retry_after: 0.01}, {act: complete}]}
        - *bad
    - fact: step_ran
      like: {name: debit}
    - ask: finish_attempt
      with: {task_id: "{order.task_id}", behaviour: {act: complete}}
    - reaches: order
      status: failed
    - on_task: redrive
      task: order
      with: {from_entry: slow, dry_run: true}
      expect: {forgotten: [{name: slow}, {name: bad}]}
    - on_task: redrive
      task: order
      with: {from_entry: first, dry_run: true}
      expect: {forgotten: [{name: first}, {name: slow}, {name: debit}, {name: bad}]}

- name: stop-beside-a-step
  title: A worker's stop cancels no running sibling, and ends the attempt as suspended
  levels: [steps]
  rules: [WP-53, WP-57]
  steps:
    - script_worker: *v6
      drain_timeout: 60
    - script: 1
      calls: [{op: group, branches: [[{op: step, name: quick}, {op: step, name: never}], [*slow]]}]
    - reports: s
      expect: [{record: {name: quick}}]
      confirm: false
    - fact: step_ran
      like: {name: slow}
    - send: stop_worker
      as: stop
    - read: s
      like: {set_slots: {slots: 0}}
    - write: s
      message: {receipt: {reports: 1}}
    # The nack shows that the worker has read the receipt.
    - lease: s
      leases: [{lease: 2}]
    - reports: s
      expect: [{nack: {lease: 2}}]
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{record: {name: slow}}, {suspend: {lease: 1, waits: []}}]
    - half_closed: s
    - end: s
    - await: stop
    - no_fact: step_ran
      like: {name: never}
    - ask: is_ready
      expect: {ready: false}

- name: own-timeout
  title: The handler's own timeout reaches a step, and fails the attempt even if it is caught
  levels: [steps]
  rules: [WP-53]
  languages: [python, go, rust]
  because: A promise cannot be cancelled from outside.
  steps:
    - script_worker: *v6
    - script: 1
      calls: [{op: within, seconds: 0.2, calls: [*slow], catch: true}, {op: step, name: never, catch: true}]
      reports: [{fail: {permanent: false}}]
    - no_fact: step_ran
      like: {name: never}

- name: wait-beside-a-step
  title: A wait beside a running step fails the task, with a message that recommends subtasks
  levels: [steps]
  rules: [WP-54]
  steps:
    - script_worker: *v6
    - script: 1
      calls: [{op: group, branches: [[*slow], [{op: receive, signal: go}]]}]
    - fact: step_ran
    - barrier: 2
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{record: {name: slow}}, {fail: {permanent: true, message: {not: ""}}}]

- name: wrapped-errors
  title: Outcomes keep their meaning inside exception groups, joined and wrapped errors
  levels: [steps]
  rules: [WP-53, WP-55]
  steps:
    - script_worker: *v6
    - for_each:
        - n: 1
          call: {op: do, does: {act: permanent, message: declined}}
          expected: [{fail: {permanent: true, message: {contains: declined}}}]
        - {n: 2, call: {op: do, does: {act: cancel}}, expected: [{cancelled: {}}]}
        - n: 3
          call: {op: do, does: {act: fail, retry_after: 4}}
          expected: [{fail: {permanent: false, retry_after_s: 4}}]
        - {n: 4, call: *bad, expected: [{record: {}}, {fail: {permanent: true, unhandled_steps: [bad]}}]}
        - {n: 5, call: {op: sleep, name: nap, seconds: 60}, expected: [{suspend: {waits: [{name: nap}]}}]}
        - n: 6
          call: {op: step, name: a, does: {act: wrapped, does: {act: permanent, message: declined}}}
          expected: [{record: {failure: {contains: declined}}}, {fail: {permanent: true}}]
      steps:
        - script: "{n}"
          wrapped: true
          calls: ["{call}"]
          reports: "{expected}"

- name: promises
  title: Promise.race replays with its recorded winner, and a failed step that nobody awaited fails the task
  levels: [steps]
  rules: [WP-53]
  languages: [typescript]
  because: Only promises run without being awaited.
  steps:
    - script_worker: *v6
    - for_each:
        - {n: 1, journal: [&a {name: a, content: "1"}, &b {name: b, content: "2"}], output: "[1]"}
        - {n: 2, journal: [*b, *a], output: "[2]"}
      steps:
        - script: "{n}"
          calls: [{op: race, calls: [{op: step, name: a}, {op: step, name: b}]}]
          journal: "{journal}"
          reports: [{complete: {output: "{output}"}}]
    - script: 3
      calls: [{op: unawaited, calls: [*bad]}]
      reports: [{record: {name: bad}}, {fail: {permanent: true, message: {contains: declined}}}]
    - barrier: 4

- name: real-server
  title: After a failure beside a step, the fallback runs once and a redrive repeats neither sibling
  levels: [client, steps]
  rules: [WP-53, WP-80, WP-81]
  cluster: {}
  steps:
    - workflows: {}
    - start: order
      calls:
        - {op: group, branches: [[*slow], [*bad]], fallback: [{op: subtask, task: {kind: undo, payload: {act: complete, output: 2}}}]}
        - {op: step, name: ship, does: {act: by_run, counter: ship, runs: [{act: permanent}, {act: complete, output: 3}]}}
    - reaches: order
      entries: [{name: bad, state: failed}]
    - ask: finish_attempt
      with: {task_id: "{order.task_id}", behaviour: {act: complete}}
    - reaches: order
      status: failed
    - ran: [slow, bad, ship]
    - on_task: redrive
      task: order
      with: {from_entry: bad, dry_run: true}
      expect: {forgotten: [{name: bad}, {name: undo}, {name: ship}]}
    - on_task: retry
      task: order
    - on_task: result
      task: order
      expect: {output: [[2], 3]}
    - ran: [ship]

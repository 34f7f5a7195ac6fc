# Compensation on a real server.
# A task's payload is its script. `ran` lists every step whose function began since the last check.

- name: reverse-order
  title: However a task fails, its compensations run last first, and it ends with its own status
  levels: [client, steps]
  rules: [WP-86]
  cluster: {}
  steps:
    - workflows: {}
    - for_each:
        - {status: failed, end: {act: permanent, message: declined}}
        - {status: dead_lettered, end: {act: throw, message: declined}}
      steps:
        - start: "{status}"
          task: {retry: {max_attempts: 1}}
          calls:
            - &release {op: compensate, name: release, task: {kind: release, payload: {act: script, calls: [{op: step, name: release}]}}}
            - &book {op: step, name: book}
            - &refund {op: compensate, name: refund, task: {kind: refund, payload: {act: script, calls: [{op: step, name: refund}]}}}
            - {op: do, does: "{end}"}
        - on_task: wait
          task: "{status}"
          expect: {result: {status: "{status}", message: {contains: declined}}}
        - ran: [book, refund, release]

- name: success-discards
  title: Success discards the registrations, even if the task's starter fails later
  levels: [client, steps]
  rules: [WP-86]
  cluster: {}
  steps:
    - workflows: {}
    - start: trip
      calls:
        - *refund
        - {op: subtask, task: {kind: seat, payload: {act: script, calls: [*release, *book]}}}
        - &declined {op: do, does: {act: permanent, message: declined}}
    - reaches: trip
      status: failed
    - ran: [book, refund]

- name: cancel-while-running
  title: A cancel answers at once; compensation waits for the handler, and the task keeps its key
  levels: [client, steps]
  rules: [WP-86]
  cluster: {}
  steps:
    - workflows: {}
    - start: trip
      calls: [*release, {op: step, name: book, does: {act: block, ignore_stop: true}}]
    - fact: step_ran
    - ask: submit
      with: {task: {kind: child, key: child, payload: {act: complete}, deps: [{key: trip, cond: on_complete}]}}
    - on_task: cancel_with
      task: trip
      expect: {cancelled: true, compensating: true}
    - fact: told_to_stop
    - reaches: trip
      status: blocked
      compensating: true
    - ask: submit
      with: {task: {kind: flow, key: trip}}
      expect: {duplicate: true}
    - reaches: child
      status: blocked
    - ask: list
      with: {filter: {}, starter: "{trip.task_id}"}
      expect: {tasks: []}
    - ask: finish_attempt
      with: {task_id: "{trip.task_id}", behaviour: {act: complete}}
    - on_task: result
      task: child
    - ran: [release]
    - reaches: trip
      status: cancelled
      compensating: false

- name: cancel-while-asleep
  title: A cancel compensates subtasks before their starter; force and tasks without any end at once
  levels: [client, steps]
  rules: [WP-86]
  cluster: {}
  steps:
    - workflows: {}
    - for_each:
        - {key: orderly, force: false, compensating: true, steps: [book, release, refund]}
        - {key: forced, force: true, compensating: false, steps: [book]}
      steps:
        - start: "{key}"
          calls:
            - *refund
            - {op: subtask, task: {kind: seat, payload: {act: script, calls: [*release, *book, &asleep {op: sleep, name: nap, seconds: 3600}]}}}
        - reaches: "{key}"
          entries: [{name: refund, kind: compensation}, {name: seat}]
          as: waiting
        - reaches: "{waiting.entries.1.task_id}"
          status: scheduled
        - on_task: cancel_with
          task: "{key}"
          with: {force: "{force}"}
          expect: {cancelled: true, compensating: "{compensating}"}
        - reaches: "{key}"
          status: cancelled
        - reaches: "{waiting.entries.1.task_id}"
          status: cancelled
        - ran: "{steps}"
    - start: plain
      calls: [*asleep]
    - reaches: plain
      status: scheduled
    - on_task: cancel_with
      task: plain
      expect: {cancelled: true, compensating: false}
    - start: bulk
      calls: [*release, *asleep]
    - reaches: bulk
      status: scheduled
    - ask: bulk
      with: {action: cancel, filter: {keys: [bulk]}, force: true}
      expect: {changed: 1}
    - reaches: bulk
      status: cancelled
    - ran: []

- name: failed-compensation
  title: A compensation that fails stops no other, is named in the message, and can be redriven by id
  levels: [client, steps]
  rules: [WP-86]
  cluster: {}
  steps:
    - workflows: {}
    - start: trip
      calls:
        - *release
        - op: compensate
          name: notify
          task: {kind: notify, payload: {act: by_run, counter: notify, runs: [{act: permanent}, {act: complete}]}}
        - *declined
    - reaches: trip
      status: failed
      message: {matches: "declined.*notify.*"}
    - ran: [release]
    - ask: list
      with: {filter: {statuses: [failed]}, starter: "{trip.task_id}"}
      expect: {tasks: [{kind: notify, tags: {cronoq.compensation: notify}}]}
      as: listed
    - on_task: retry
      task: "{listed.tasks.0.task_id}"
    - on_task: result
      task: "{listed.tasks.0.task_id}"

- name: redrive-after-compensation
  title: A compensated task is redriven only from its first registration or earlier
  levels: [client, steps]
  rules: [WP-86]
  cluster: {}
  steps:
    - workflows: {}
    - start: trip
      calls:
        - {op: step, name: quote}
        - *release
        - *book
        - {op: step, name: pay, does: {act: by_run, counter: pay, runs: [{act: permanent}, {act: complete}]}}
    - reaches: trip
      status: failed
    - ran: [quote, book, pay, release]
    - for_each: [{command: retry, given: {}}, {command: redrive, given: {}}, {command: redrive, given: {from_entry: book}}]
      steps:
        - on_task: "{command}"
          task: trip
          with: "{given}"
          fails: {type: not_redrivable, details: {cause: compensated}}
    - on_task: redrive
      task: trip
      with: {from_entry: release}
    - on_task: result
      task: trip
    - ran: [book, pay]

- name: killed-worker
  title: Compensation runs although the handler never returns
  levels: [client, steps]
  rules: [WP-86]
  timed: true
  cluster: {lease_ttl: 3}
  steps:
    - client: {}
    - worker: {}
      by: doomed
      handlers: {flow: {act: payload}}
    - start: trip
      task: {retry: {max_attempts: 1}}
      calls: [*release, {op: step, name: book, does: {act: block}}]
    - fact: step_ran
      by: doomed
    - signal: SIGKILL
      by: doomed
    - worker: {}
      default_handler: {act: payload}
    - reaches: trip
      status: dead_lettered
    - ran: [release]

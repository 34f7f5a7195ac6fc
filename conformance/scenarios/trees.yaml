# What the SDKs show of a task and its subtasks as one unit.

- name: superseded-subtask
  title: The error of a superseded subtask names its successor
  levels: [client, steps]
  rules: [SR-06]
  steps:
    - script_worker: {protocol_version: 8}
    - script: 1
      calls: [{op: subtask, task: {kind: part}, catch: true}]
      journal: [{name: part, kind: subtask, state: failed, status: cancelled, task_id: 7, superseded_by: 9}]
      reports: [{complete: {output: {json: [{error: subtask_failed, superseded_by: "9"}]}}}]

- name: answers
  title: A redrive says whether the starter waits and has warnings, and a cancel whether it released a tree
  levels: [client]
  peers: {a: {knows: [Cancel_v8]}}
  steps:
    - client: {}
    - for_each:
        - {command: redrive, method: Redrive, answer: {redriven: true, starter_waits: true, warnings: [mind the starter]}}
        - {command: cancel_with, method: Cancel, answer: {compensating: true}}
      steps:
        - send: "{command}"
          with: {target: {id: "7"}}
          as: sent
        - call: a
          method: "{method}"
          answer: "{answer}"
        - await: sent
          expect: "{answer}"
    - {send: cancel_with, with: {target: {id: "7"}, release: true}, as: sent}
    - {call: a, method: Cancel_v8, request: {release: true}, answer: {cancelled: true, released: true}}
    - {await: sent, expect: {cancelled: true, released: true}}
    - {send: cancel_with, with: {target: {id: "7"}, release: true}, as: sent}
    - {call: a, method: Cancel_v8, refuse: {code: UNIMPLEMENTED}}
    - {await: sent, fails: {family: unsupported, details: {field: release, protocol: "8"}}}

- name: handler-still-runs
  title: A handler that outlives the drain is reported as still running, even if it was aborted earlier
  levels: [resume, steps]  # a worker below the level steps need not speak version 8
  rules: [WP-42]
  steps:
    - worker: {slots: 2, drain_timeout: 0.05}
      handlers: {work: {act: block, ignore_stop: true}}
    - stream: a
      accept: {protocol_version: 8}
    - lease: s
      leases: [{lease: 1}, {lease: 2}]
    - facts: attempt_started
      count: 2
    - write: s
      message: {aborts: {aborts: [{lease: 1}]}}
    - fact: told_to_stop
    - send: stop_worker
      as: stop
    - read: s
      like: {set_slots: {slots: 0}}
    - reports: s
      expect:
        - {fail: {interrupted: true, still_running: true}}
        - {fail: {interrupted: true, still_running: true}}

# Steps, sleeps, signals and subtasks. `script: N` is lease N of task 1000 + N.

- name: attached-receipt
  title: A receipt that comes with leases lets a step go on, and the leases run
  levels: [steps, performance]
  rules: [WP-28]
  steps:
    - script_worker: {lease_ttl_s: 3}
    - received: s
      order: [{register: {attached_receipts: true}}]
    - script: 1
      calls: [{op: step, name: a}]
    - reports: s
      expect: [{record: {lease: 1, name: a}}]
      confirm: false
    - write: s
      message:
        leases: {leases: [{lease: 2, task_id: 1002, attempt: 1, kind: unknown}]}
        attached_receipt: {reports: 1}
    - reports: s
      expect: [{nack: {lease: 2}}, {complete: {lease: 1}}]

- name: record-and-replay
  title: A step goes on at its receipt, and a recorded one gives the same value without running
  levels: [steps]
  rules: [WP-50, WP-51]
  steps:
    - script_worker: {lease_ttl_s: 3}
    - received: s
      order: [{register: {protocol_version: {at_least: 5}}}]
    - script: 1
      calls: &two
        - {op: step, name: a, does: {act: native_values}, describe: true}
        - {op: step, name: b}
    - reports: s
      expect: [{record: {lease: 1, name: a, content_type: application/json, failure: {absent: true}}}]
      confirm: false
      as: first
    - beat: s
      like: {heartbeats: {leases: [1]}}
    - no_fact: step_ran
      like: {name: b}
    - write: s
      message: {receipt: {reports: 1}}
    - reports: s
      expect: [{record: {name: b, output: "null"}}, {complete: {lease: 1}}]
      as: rest
    - script: 2
      calls: *two
      unavailable: 1
      journal:
        - {name: b, content: "null"}
        - {name: removed, content: "1"}
        - {name: a, content: "{first.found.0.record.output}"}
      reports: [{complete: {lease: 2, output: "{rest.found.1.complete.output}"}}]
    - no_fact: step_ran
      like: {task_id: "1002"}
    - calls: a
      method: GetJournal
      total: 2

- name: failed-steps
  title: Permanent is recorded and raised in every attempt; any other error fails the attempt, caught or not
  levels: [steps]
  rules: [WP-53]
  steps:
    - script_worker: {}
    - script: 1
      calls: &declined [{op: step, name: a, does: {act: permanent, message: declined}, catch: true}]
      reports:
        - record: {name: a, failure: declined}
        - complete: {output: {contains: step_failed, matches: ".*declined.*"}}
    - script: 2
      calls: *declined
      journal: &failed [{name: a, state: failed, message: declined}]
      reports: [{complete: {output: "{reports.found.1.complete.output}"}}]
    - script: 3
      calls: [{op: step, name: a}]
      journal: *failed
      reports: [{fail: {permanent: true, message: {contains: declined}}}]
    - script: 4
      calls:
        - {op: step, name: a, does: {act: fail, message: later, retry_after: 2}, catch: true}
        - {op: step, name: never, catch: true}
      reports: [{fail: {permanent: false, message: {contains: later}, retry_after_s: 2}}]
    - script: 5
      calls:
        - op: together
          calls:
            - {op: step, name: slow, does: {act: block}}
            - {op: step, name: bad, does: {act: fail, message: beside}}
    - fact: step_ran
      like: {name: bad}
    - ask: finish_attempt
      with: {task_id: "1005", behaviour: {act: complete, output: 1}}
    - reports: s
      expect: [{record: {name: slow, output: "1"}}, {fail: {permanent: false, message: {contains: beside}}}]
    - received: s
      never: [{reports: {reports: [{fail: {lease: 5}}, {record: {lease: 5}}]}}]
    - no_fact: step_ran
      like: {one_of: [{name: never}, {task_id: "1002"}, {task_id: "1003"}]}

- name: misuse
  title: A name used twice, a nested step, a wait beside a step and a bad result fail the task, caught or not
  levels: [steps]
  rules: [WP-54]
  steps:
    - script_worker: {max_message_bytes: 262144}
    - script: 1
      calls: [{op: step, name: a}, {op: step, name: a, catch: true}]
      reports: [{record: {name: a}}, {fail: {permanent: true, message: {not: ""}}}]
    - for_each:
        - {n: 2, call: {op: step, name: a, catch: true, does: {act: script, calls: [{op: step, name: never}]}}}
        - {n: 3, call: {op: step, name: "", catch: true}}
        - {n: 4, call: {op: step, name: a, catch: true, does: {act: unencodable}}}
        - {n: 5, call: {op: step, name: a, catch: true, does: {act: complete, output_bytes: 262144}}}
        - {n: 6, call: {op: subtask, catch: true, task: {kind: k, payload_bytes: 262144}}}
        - {n: 7, call: {op: all, calls: [{op: receive, signal: go}, {op: receive, signal: go}]}}
      steps:
        - script: "{n}"
          calls: ["{call}"]
          reports: [{fail: {permanent: true, message: {not: ""}}}]
    - script: 8
      calls: [{op: step, name: never, catch: true}]
      journal: [{name: never, content: "[1,"}]
      reports: [{fail: {permanent: true}}]
    - script: 9
      calls: [{op: together, calls: [{op: step, name: slow, does: {act: block}}, {op: receive, signal: go}]}]
    - fact: step_ran
      like: {name: slow}
    - pause: 0.1
    - ask: finish_attempt
      with: {task_id: "1009", behaviour: {act: complete}}
    - reports: s
      expect: [{record: {name: slow}}, {fail: {permanent: true, message: {not: ""}}}]
    - no_fact: step_ran
      like: {name: never}

- name: waits
  title: An open wait suspends the attempt whatever the handler does; one that is over returns at once
  levels: [steps]
  rules: [WP-55, WP-56]
  steps:
    - script_worker: {}
    - script: 1
      calls: [{op: sleep, name: nap, seconds: 60}, {op: step, name: never}]
      cleanup: [{op: step, name: never}]
      reports: [{suspend: {lease: 1, waits: [{name: nap, limit_s: 60, signal: {absent: true}}]}}]
    - script: 2
      calls: &several
        - op: all
          calls:
            - {op: sleep, name: nap, seconds: 60}
            - {op: receive, signal: go, timeout: 0}
            - {op: subtask, task: {kind: ship, payload: 7}}
      journal: [{name: nap, kind: sleep}, {name: go, kind: step, content: "1"}]
      reports:
        - suspend:
            waits:
              - {name: go, signal: go, limit_s: {present: true, at_most: 0}}
              - {name: ship, limit_s: {absent: true}, subtask: {kind: ship, payload: "7", pool: "", key: "", priority: {absent: true}}}
    - script: 3
      calls: *several
      journal: [{name: nap, kind: sleep}, {name: go, kind: receive}, {name: ship, kind: subtask, content: "8"}]
      reports: [{complete: {output: "[[null,null,8]]"}}]
    - for_each:
        - n: 4
          call: {op: receive, signal: go, timeout: 1, catch: true}
          expected: {complete: {output: {contains: receive_timeout}}}
        - n: 5
          call: {op: receive, signal: go, timeout: 1}
          expected: {fail: {permanent: true}}
        - n: 6
          call: {op: subtask, task: {kind: ship}, catch: true}
          expected: {complete: {output: {contains: subtask_failed, matches: ".*dead_lettered.*"}}}
        - n: 7
          call: {op: all, calls: [{op: subtask, task: {kind: ship}}, {op: receive, signal: go, timeout: 1}]}
          expected: {fail: {permanent: true, message: {contains: sunk}}}
      steps:
        - script: "{n}"
          calls: ["{call}"]
          journal:
            - {name: go, kind: receive, state: timed_out}
            - {name: ship, kind: subtask, state: failed, status: dead_lettered, message: sunk, task_id: 9}
          reports: ["{expected}"]
    - no_fact: step_ran

- name: receipt-interrupted
  title: A record outlasts a cut stream; after an abort or a lost lease its receipt starts nothing
  levels: [resume, steps]
  rules: [WP-52, WP-33]
  steps:
    - script_worker: {}
    - script: 1
      calls: [{op: step, name: a}]
    - reports: s
      expect: [{record: {lease: 1}}]
      confirm: false
    - end: s
      code: UNAVAILABLE
    - stream: a
      register: {resume: {leases: [1]}}
      accept: {protocol_version: 5, adopted: [1]}
    - reports: s
      expect: [{record: {lease: 1, name: a}}, {complete: {lease: 1}}]
      numbers: [1, 2]
    - fact: step_ran
    - no_fact: step_ran
    - script: 2
      calls: &guarded [{op: step, name: a, catch: true}, {op: step, name: never}]
    - reports: s
      expect: [{record: {lease: 2}}]
      confirm: false
    - write: s
      message: {aborts: {aborts: [{lease: 2, reason: cancelled}]}}
    - write: s
      message: {receipt: {reports: 3}}
    - reports: s
      expect: [{cancelled: {lease: 2}}]
    - script: 3
      calls: *guarded
    - reports: s
      expect: [{record: {lease: 3}}]
      confirm: false
    - end: s
      code: UNAVAILABLE
    - stream: a
      accept: {protocol_version: 5, reports_seen: 5}
    - write: s
      message: {receipt: {reports: 5}}
    - fact: attempt_ended
      like: {task_id: "1003"}
    - no_fact: step_ran
      like: {name: never}

- name: older-server
  title: On a server without journals or feeds, steps fail as unsupported and feeds are dropped
  levels: [steps, feeds]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  rules: [WP-54, WP-60]
  steps:
    - script_worker: {protocol_version: 4}
    - for_each: [{n: 1, call: {op: step, name: a}}, {n: 2, call: {op: sleep, name: a, seconds: 1}}]
      steps:
        - script: "{n}"
          calls: ["{call}"]
          reports: [{fail: {permanent: true, message: {contains: unsupported}}}]
    - no_fact: step_ran
    - script: 3
      calls: [{op: log, text: hello}, {op: emit, value_bytes: 60000, count: 20}]
      reports: [{complete: {lease: 3}}]

- name: stop-between-steps
  title: A stopping worker records the running step and suspends before the next
  levels: [steps]
  rules: [WP-57]
  steps:
    - script_worker: {}
    - script: 1
      calls: [{op: step, name: a, does: {act: block}}, {op: step, name: never}]
    - fact: step_ran
    - send: stop_worker
      as: stop
    - read: s
      like: {set_slots: {slots: 0}}
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{record: {name: a}}, {suspend: {lease: 1, waits: []}}]
    - half_closed: s
    - end: s
    - await: stop
    - no_fact: step_ran

- name: signal-sent-again
  title: A signal whose answer is lost is sent again with the same id
  levels: [client, steps]
  steps:
    - client: {}
    - for_each:
        - {given: {target: {key: k}, name: go, payload: 1, signal_id: e1}, id: e1, expected: {duplicate: true}}
        - {given: {target: {key: k}, name: go, payload: 1}, id: {present: true}, expected: {}}
      steps:
        - send: signal
          with: "{given}"
          as: sent
        - call: a
          method: Signal
          request: {task: {key: k}, name: go, payload: "1", content_type: application/json, id: "{id}"}
          refuse: {code: UNAVAILABLE}
        - call: a
          method: Signal
          request: {id: "{c.id}"}
          answer: {duplicate: true}
        - await: sent
          expect: "{expected}"
    - send: signal
      with: {target: {key: k}, name: go}
      as: sent
    - call: a
      method: Signal
      refuse: {code: RESOURCE_EXHAUSTED, reason: mailbox_full}
    - await: sent
      fails: {type: mailbox_full, family: exhausted}

- name: real-server
  title: Signals before, during and after an attempt all arrive, and a killed worker's durable steps do not run again
  levels: [client, steps]
  rules: [WP-50, WP-55]
  cluster: {lease_ttl: 4}
  steps:
    - client: {}
    - ask: submit
      with: {task: {kind: signals, key: k}}
      as: t
    - ask: signal
      with: {target: {key: k}, name: go, payload: 1, signal_id: e1}
      expect: {duplicate: false}
    - ask: signal
      with: {target: {key: k}, name: go, payload: 9, signal_id: e1}
      expect: {duplicate: true}
    - worker: {slots: 2}
      by: doomed
      handlers: &handlers
        echo: {act: echo}
        signals:
          act: script
          calls:
            - {op: receive, signal: go, name: before}
            - {op: step, name: held, does: {act: block}}
            - {op: receive, signal: asleep}
            - {op: receive, signal: go, name: during}
            - {op: receive, signal: go, name: try-1, timeout: 0, catch: true}
            - {op: receive, signal: go, name: try-2, timeout: 0.01, catch: true}
            - {op: receive, signal: go, name: try-3, timeout: 0.01, catch: true}
            - {op: step, name: timed-out}
            - {op: receive, signal: go, name: try-4}
            - {op: all, calls: [{op: sleep, name: nap, seconds: 0.01}, {op: subtask, task: {kind: echo, payload: 5}}]}
        killed:
          act: script
          calls:
            - {op: step, name: durable, does: {act: complete, output: 1}}
            - {op: step, name: lost, does: {act: by_attempt, attempts: [{act: block}, {act: complete, output: 2}]}}
    - fact: step_ran
      by: doomed
      like: {name: held}
    - ask: signal
      with: {target: {key: k}, name: go, payload: 3}
    - send: finish_attempt
      by: doomed
      with: {task_id: "{t.task_id}", behaviour: {act: complete, output: 0}}
    - ask: signal
      with: {target: {key: k}, name: asleep, payload: 2}
    - fact: step_ran
      by: doomed
      like: {name: timed-out}
    - ask: signal
      with: {target: {key: k}, name: go, payload: 4}
    - ask: result
      with: {target: {key: k}}
      expect: {output: [1, 0, 2, 3, &late {error: receive_timeout}, *late, *late, null, 4, [null, 5]]}
    - no_fact: step_ran
      by: doomed
    - ask: signal
      with: {target: {id: "{t.task_id}"}, name: go}
      fails: {type: task_ended, family: conflict}
    - ask: submit
      with: {task: {kind: killed, key: killed, retry: {max_attempts: 3, initial_backoff: 0.01}}}
    - fact: step_ran
      by: doomed
      like: {name: lost}
    - signal: SIGKILL
      by: doomed
    - worker: {}
      handlers: *handlers
    - ask: result
      with: {target: {key: killed}}
      expect: {output: [1, 2]}
    - no_fact: step_ran
      like: {name: durable}

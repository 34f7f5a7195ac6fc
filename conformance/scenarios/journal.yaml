# What a worker of protocol version 6 reports about its journal. `script: N` is lease N of task 1000 + N.

- name: unhandled-failures
  title: A permanent failure lists the failed entries after which nothing began, recorded or not
  levels: [steps]
  rules: [WP-80, WP-54]
  steps:
    - script_worker: &v6 {protocol_version: 6, max_journal_rows: 100, max_journal_bytes: 10000}
    - script: 1
      calls: [{op: step, name: card, does: &declined {act: permanent, message: declined}}]
      reports:
        - record: {name: card, failure: declined, error_type: {present: true}}
        - fail: {permanent: true, unhandled_steps: [card], unhandled_waits: []}
    - script: 2
      calls: [{op: step, name: card, does: *declined, fallback: [{op: step, name: invoice, does: *declined}]}]
      reports: [{record: {name: card}}, {record: {name: invoice}}, {fail: {unhandled_steps: [invoice]}}]
    - for_each:
        - {n: 3, fallback: [], unhandled: [card]}
        - {n: 4, fallback: [{op: step, name: undo}], unhandled: []}
        - {n: 5, fallback: [{op: step, name: unrecorded, does: {act: unencodable}}], unhandled: []}
        - {n: 6, fallback: [{op: sleep, name: nap, seconds: 1}], unhandled: []}
      steps:
        - script: "{n}"
          calls: [{op: step, name: card, fallback: "{fallback}", rethrow: true}]
          journal:
            - {name: card, state: failed, message: declined}
            - {name: undo, content: "null"}
            - {name: nap, kind: sleep}
          reports: [{fail: {permanent: true, unhandled_steps: "{unhandled}"}}]
    - for_each:
        - {n: 7, calls: [&late {op: receive, signal: go, timeout: 1}], expected: {unhandled_waits: [go]}}
        - n: 8
          calls: [{op: all, calls: [*late, {op: subtask, task: {kind: ship}}]}]
          expected: {unhandled_waits: {unordered: [go, ship]}}
        - {n: 9, calls: [{op: first, name: race, calls: [*late]}], expected: {unhandled_waits: [race]}}
        - {n: 10, calls: [{op: receive, signal: count, integer: true}], expected: {undecodable_signal: count}}
        - {n: 11, calls: [{op: receive, signal: sealed}], expected: {permanent: true, undecodable_signal: ""}}
      steps:
        - script: "{n}"
          calls: "{calls}"
          journal:
            - {name: go, kind: receive, state: timed_out}
            - {name: ship, kind: subtask, state: failed, status: failed, task_id: 9}
            - {name: go, kind: receive, state: timed_out, first: race}
            - {name: count, kind: receive, content: '"seven"'}
            - {name: sealed, kind: receive, content: x, content_type: "application/json;transform=new-key"}
          reports: [{fail: "{expected}"}]

- name: order-of-records
  title: A record says which earlier records its step overlapped, and which failures were withheld
  levels: [steps]
  rules: [WP-81]
  steps:
    - script_worker: *v6
    - script: 1
      calls: [{op: step, name: a}, {op: step, name: b}]
      reports:
        - record: {name: a, overlaps: 0, withheld: 0, duration_s: {present: true}}
        - record: {name: b, overlaps: 0, withheld: 0}
        - complete: {}
    - script: 2
      calls:
        - op: group
          branches: [[{op: step, name: slow, does: {act: block}}], [{op: step, name: bad, does: *declined}]]
      reports: [{record: {name: bad, overlaps: 0, withheld: 0}}]
    - barrier: 3
    - ask: finish_attempt
      with: {task_id: "1002", behaviour: {act: complete}}
    - reports: s
      expect: [{record: {name: slow, overlaps: 1, withheld: 1}}, {fail: {permanent: true, unhandled_steps: [bad]}}]
    - script: 4
      calls: [{op: step, name: card, catch: true}]
      journal: [{name: card, state: failed, message: declined, error_type: CardError}]
      reports: [{complete: {output: {contains: CardError}}}]

- name: place-and-last-attempt
  title: A retryable failure names its place, and the handler knows whether one would end the task
  levels: [steps]
  rules: [WP-82, WP-83]
  steps:
    - script_worker: *v6
    - for_each:
        - {n: 1, calls: [{op: step, name: b, does: &busy {act: fail, message: busy}}], place: "step:b"}
        - {n: 2, calls: [{op: step, name: a}, {op: do, does: *busy}], place: "call:1"}
        - {n: 3, calls: [{op: do, does: *busy}], place: ""}
      steps:
        - script: "{n}"
          calls: "{calls}"
          journal: [{name: a, content: "null"}]
          reports: [{fail: {permanent: false, place: "{place}", step_retry: {absent: true}}}]
    - for_each:
        - {n: 4, lease: {}, output: "[false,null,false]"}
        - {n: 5, lease: {last_attempt: {}}, output: "[true,null,true]"}
        - {n: 6, lease: {last_attempt: {renewable: true}}, output: "[true,null,false]"}
        - {n: 7, lease: {last_attempt: {renewable: true, place: "call:1"}}, output: "[true,null,true]"}
      steps:
        - script: "{n}"
          lease: "{lease}"
          calls: [{op: is_last}, {op: step, name: a}, {op: is_last}]
          reports: [{record: {name: a}}, {complete: {output: "{output}"}}]
    - for_each: [{n: 8, tries: 1, output: "[false]"}, {n: 9, tries: 2, output: "[true]"}]
      steps:
        - script: "{n}"
          calls: [{op: step, name: a, retry: {max_attempts: 3}, does: {act: script, calls: [{op: is_last}]}}]
          journal: [{name: a, state: open, tries: "{tries}"}]
          reports: [{record: {output: "{output}"}}, {complete: {}}]

- name: step-retries
  title: A failed try counts against the step, and the last one is recorded as its failure
  levels: [steps]
  rules: [WP-84]
  steps:
    - script_worker: *v6
    - script: 1
      calls: &flaky
        - {op: step, name: a, retry: {max_attempts: 3, initial_backoff: 7}, does: *busy, catch: true}
      reports:
        - record: {name: a, failure: {contains: busy}, tries: 1, will_retry: true}
        - fail: {permanent: false, step_retry: {tries: 1, policy: {max_attempts: 3, initial_backoff_s: 7}}}
    - script: 2
      calls: *flaky
      journal: &two-tries [{name: a, state: open, tries: 2}]
      reports:
        - record: {name: a, failure: {contains: busy}, tries: 3, will_retry: false, error_type: {present: true}}
        - complete: {output: {contains: step_failed}}
    - script: 3
      calls: [{op: step, name: a, retry: {max_attempts: 3}}]
      journal: *two-tries
      reports: [{record: {name: a, failure: {absent: true}, tries: 3}}, {complete: {}}]
    - script: 4
      calls: [{op: step, name: a, retry: {max_attempts: 3}, does: *declined}]
      reports: [{record: {failure: declined, will_retry: false}}, {fail: {permanent: true}}]
    - script: 5
      calls: [{op: step, name: a, retry: {max_attempts: 3}, does: {act: fail, retry_after: 9}}]
      reports: [{record: {will_retry: true}}, {fail: {retry_after_s: 9, step_retry: {tries: 1}}}]
    - script: 6
      calls: [{op: step, name: a, retry: {max_attempts: 3}, does: {act: cancel}}]
      reports: [{cancelled: {lease: 6}}]

- name: step-timeout
  title: A step's timeout asks its function to stop, and a late value is recorded
  levels: [steps]
  rules: [WP-84]
  steps:
    - script_worker: *v6
    - script: 1
      calls: [{op: step, name: slow, timeout: 0.02, does: {act: block}, catch: true}]
      reports: [{fail: {permanent: false, message: {not: ""}}}]
    - script: 2
      calls: [{op: step, name: slow, timeout: 0.02, retry: {max_attempts: 2}, does: {act: block}}]
      reports: [{record: {failure: {not: ""}, will_retry: true}}, {fail: {step_retry: {tries: 1}}}]
    - script: 3
      calls: [{op: step, name: late, timeout: 0.02, does: {act: block, ignore_stop: true}}]
    - fact: step_ran
      like: {name: late}
    - pause: 0.2
    - ask: finish_attempt
      with: {task_id: "1003", behaviour: {act: complete, output: 7}}
    - reports: s
      expect: [{record: {name: late, output: "7"}}, {complete: {output: "[7]"}}]

- name: first
  title: The waits of a first are sent together, and its winner is found by name
  levels: [steps]
  rules: [WP-85]
  steps:
    - script_worker: *v6
    - script: 1
      calls: &race
        - op: first
          name: race
          calls: [{op: sleep, name: nap, seconds: 60}, {op: receive, signal: go}, {op: subtask, task: {kind: ship}}]
      journal: [{name: go, kind: receive, content: "1"}, {name: go, kind: receive, first: earlier}]
      reports: [{suspend: {first: race, waits: [{name: nap}, {name: go}, {name: ship}]}}]
    - script: 2
      calls: *race
      journal: &won
        - {name: nap, kind: sleep, state: lost, first: race}
        - {name: go, kind: receive, content: "5", first: race}
      reports: [{complete: {output: {json: {some: {winner: go, value: 5}}}}}]
    - script: 3
      calls: [{op: receive, signal: go}]
      journal: *won
      reports: [{suspend: {first: "", waits: [{name: go}]}}]
    - script: 4
      calls: *race
      journal: [{name: ship, kind: subtask, state: failed, status: failed, message: sunk, task_id: 9, first: race}]
      reports: [{fail: {permanent: true, message: {contains: sunk}}}]
    - for_each:
        - {n: 5, name: race, calls: [{op: receive, signal: other}]}
        - {n: 6, name: empty, calls: []}
        - {n: 7, name: twice, calls: [{op: receive, signal: go}, {op: receive, signal: go}]}
      steps:
        - script: "{n}"
          calls: [{op: first, name: "{name}", calls: "{calls}", catch: true}]
          journal: *won
          reports: [{fail: {permanent: true}}]

- name: compensate-and-restart
  title: A compensation is registered once, and a restart replaces the payload
  levels: [steps]
  rules: [WP-86, WP-87]
  steps:
    - script_worker: *v6
    - script: 1
      calls: &book [{op: compensate, name: release, task: {kind: release, payload: 7}}, {op: step, name: book}]
    - reports: s
      expect: [{record: {name: release, compensation: {kind: release, payload: "7"}}}]
      confirm: false
    - no_fact: step_ran
    - write: s
      message: {receipt: {reports: 1}}
    - reports: s
      expect: [{record: {name: book}}, {complete: {}}]
    - script: 2
      calls: *book
      journal: [{name: release, kind: compensation, state: open}]
      reports: [{record: {name: book}}, {complete: {}}]
    - script: 3
      calls: [{op: step, name: release}, {op: compensate, name: release, task: {kind: release}}]
      reports: [{record: {name: release}}, {fail: {permanent: true}}]
    - script: 4
      calls: [{op: restart, payload: 8}, {op: step, name: never}]
      reports: [{restart: {lease: 4, payload: "8", content_type: application/json}}]
    - script: 5
      calls: [{op: do, does: {act: echo}}]
      journal: [{name: "", kind: restart, content: "8"}]
      reports: [{complete: {output: "[8]"}}]
    - script: 6
      calls: [{op: group, branches: [[{op: step, name: slow, does: {act: block}}], [{op: restart, payload: 9}]]}]
    - fact: step_ran
      like: {name: slow}
    - barrier: 7
    - ask: finish_attempt
      with: {task_id: "1006", behaviour: {act: complete}}
    - reports: s
      expect: [{record: {name: slow}}, {restart: {payload: "9"}}]
    - for_each:
        - {n: 8, lease: {journal: 25}, output: "[1,0.25]"}
        - {n: 9, lease: {journal: 25, journal_bytes: 5000}, output: "[1,0.5]"}
      steps:
        - script: "{n}"
          lease: "{lease}"
          calls: [{op: step, name: a}, {op: journal_fill}]
          journal: [{name: a, content: "1"}]
          reports: [{complete: {output: "{output}"}}]
    - script: 10
      lease: {journal: 99}
      calls: [{op: journal_fill}]
      journal: [{name: a, content: "1"}]
      reports: [{complete: {output: "[0.99]"}}]

- name: idempotency-key
  title: A step's key has the task id, the generation of its entry or of the lease, and its name's hash
  levels: [steps]
  rules: [WP-88]
  steps:
    - script_worker: *v6
    - script: 1
      lease: {task_id: 7, generation: 2}
      calls: [{op: step, name: a, retry: {max_attempts: 3}}, {op: step, name: zürich}]
      journal: [{name: a, state: open, tries: 1, generation: 1}]
      reports: [{record: {}}, {record: {}}, {complete: {}}]
    - script: 2
      lease: {task_id: 8, step_key_prefix: sabc}
      calls: [{op: step, name: a}]
      reports: [{record: {}}, {complete: {}}]
    - facts: step_ran
      count: 3
      expect:
        - {idempotency_key: 7-1-af63dc4c8601ec8c}
        - {idempotency_key: 7-2-fe8bb21e6544b7a0}
        - {idempotency_key: sabc-0-af63dc4c8601ec8c}

- name: changed
  title: New code is skipped exactly if the later entry exists, and the answer is recorded
  levels: [steps]
  rules: [WP-89]
  steps:
    - script_worker: {}
    - for_each:
        - {n: 1, entry: {name: other, content: "1"}, answer: "true"}
        - {n: 2, entry: {name: ship, content: "1"}, answer: "false"}
        - {n: 3, entry: {name: ship, kind: sleep}, answer: "false"}
      steps:
        - script: "{n}"
          calls: &changed [{op: changed, name: audit, before: ship}]
          journal: ["{entry}"]
          reports:
            - record: {name: audit, output: "{answer}", content_type: application/json}
            - complete: {output: "[{answer}]"}
    - script: 4
      calls: *changed
      journal: [{name: audit, content: "true"}, {name: ship, content: "1"}]
      reports: [{complete: {output: "[true]"}}]

- name: replayed-feeds
  title: Lines and chunks are dropped until the newest entry or the first unrecorded call
  levels: [steps, feeds]
  rules: [WP-64]
  steps:
    - script_worker: {protocol_version: 6, feeds: true}
    - script: 1
      calls:
        - {op: log, text: old}
        - {op: step, name: a}
        - {op: emit, value: old}
        - {op: log, text: old, captured: true}
        - {op: sleep, name: nap, seconds: 1}
        - {op: log, text: new}
        - {op: emit, value: new}
      journal: &passed [{name: a, content: "1"}, {name: nap, kind: sleep}]
    - feeds: s
      report: {complete: {}}
      log: [{number: 1, content: new}]
      live: [{number: 1, content: '"new"'}]
    - script: 2
      calls:
        - {op: log, text: old}
        - {op: step, name: added, does: {act: script, calls: [{op: log, text: new}]}}
      journal: *passed
    - feeds: s
      report: {record: {name: added}}
      log: [{number: 1, content: new}]
    - reports: s
      expect: [{complete: {}}]
    - script: 3
      calls: [{op: log, text: old}, {op: do, does: {act: throw, message: boom}}]
      journal: *passed
    - feeds: s
      report: {fail: {}}
      log: [{level: error, content: {contains: boom}}]

- name: server-of-version-5
  title: On a server of version 5, the calls of version 6 fail the task as unsupported
  levels: [steps]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  rules: [WP-54]
  steps:
    - script_worker: {protocol_version: 5}
    - for_each:
        - {n: 1, call: {op: first, name: race, calls: [{op: receive, signal: go}]}}
        - {n: 2, call: {op: compensate, name: release, task: {kind: release}}}
        - {n: 3, call: {op: restart, payload: 1}}
        - {n: 4, call: {op: step, name: a, retry: {max_attempts: 2}}}
      steps:
        - script: "{n}"
          calls: ["{call}"]
          reports: [{fail: {permanent: true, message: {contains: unsupported}}}]
    - no_fact: step_ran

- name: client-of-an-older-server
  title: A redrive never falls back to Retry, and a listing by starter drops other tasks
  levels: [client, steps]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  steps:
    - client: {}
    - for_each:
        - {command: redrive, method: Redrive, given: {target: {key: k}, dry_run: true}}
        - {command: redrive_many, method: RedriveMany, given: {filter: {kinds: [k]}, dry_run: true}}
      steps:
        - send: "{command}"
          with: "{given}"
          as: sent
        - call: a
          method: "{method}"
          request: {dry_run: true}
          refuse: {code: UNIMPLEMENTED}
        - await: sent
          fails: {family: unsupported}
    - send: list
      with: {filter: {}, starter: "7"}
      as: listed
    - call: a
      method: ListTasks
      request: {starter: 7}
      answer: {tasks: [{id: 8, status: ready, starter: 7}, {id: 9, status: ready}]}
    - await: listed
      expect: {tasks: [{task_id: "8", starter: "7"}]}

- name: progress-before-record
  title: A step's progress goes out before its record, since no replay reports it again
  levels: [steps]
  rules: [WP-25]
  steps:
    - script_worker: *v6
    - script: 1
      calls: [{op: step, name: a, does: {act: progress, steps: [{data_b64: aGFsZg==}]}}]
      reports: [{record: {name: a}}, {complete: {}}]
    - received: s
      order:
        - heartbeats: {progress: [{lease: 1, progress: {data: half}}]}
        - reports: {reports: [{record: {name: a}}]}

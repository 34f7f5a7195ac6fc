# Sequences: what a client sends and in which order, then the whole on a real server.

- name: options
  title: Every way to submit sends the sequence options in SubmitTasks
  levels: [client]
  rules: [SR-01]
  peers: &current {a: {knows: [SubmitTasks, SaveRecurring, PutRecurring]}}
  steps:
    - client: {}
    - set: task
      to: {kind: work, key: "1", sequence: s, supersede: waiting, delay: 5, max_delay: 60, hold_on_failure: true}
    - for_each:
        - {command: submit, given: {task: "{task}"}, mode: {not: batch}}
        - {command: submit_many, given: {tasks: ["{task}"]}, mode: {not: batch}}
        - {command: submit_batch, given: {tasks: ["{task}"]}, mode: batch}
      steps:
        - send: "{command}"
          with: "{given}"
          as: sent
        - admit: a
          count: 1
          request: {mode: "{mode}"}
          tasks: [{sequence: s, supersede: waiting, delay_s: 5, max_delay_s: 60, hold_on_failure: true}]
        - await: sent
    - send: put_schedule
      with: {schedule: &sequenced {name: n, cron: "@daily", template: {kind: work, sequence: s, supersede: all}}}
      as: sent
    - call: a
      method: SaveRecurring
      request: {template: {sequence: s, supersede: all}}
      answer: {}
    - await: sent

- name: order
  title: The tasks of a sequence are admitted in order, whatever happens to their requests
  levels: [client]
  rules: [SR-02, SR-03, SR-04]
  peers: *current
  cases:
    - {case: answered, ends: [], once: {}, full: []}
    - {case: not-leader, ends: [{code: UNAVAILABLE, reason: not_leader}, {code: UNAVAILABLE, reason: stopping}], once: {}, full: []}
    - {case: answer-lost, ends: [{code: UNAVAILABLE}], once: {}, full: []}
    - {case: shard-unavailable, ends: [], once: {"2": shard_unavailable, "6": shard_unavailable}, full: []}
    - {case: pool-full, ends: [], once: {}, full: ["2", "3", "8"]}
    - {case: too-large, ends: [{code: INVALID_ARGUMENT, reason: too_large}], once: {}, full: []}
    - {case: too-many, ends: [{code: INVALID_ARGUMENT, reason: batch_too_large}], once: {}, full: []}
  steps:
    - client: {max_tasks_per_batch: 4}
    - numbered_tasks: tasks
      count: 10
      task: {sequence: s}
    - send: submit_many
      with: {tasks: "{tasks}"}
      as: sent
    - admit: a
      count: 10
      in_order: true
      end_first: "{ends}"
      refuse_once: "{once}"
      full: "{full}"
    - await: sent
    - numbered_outcomes: sent

- name: refused-member
  title: A task that is refused for good fails alone, and its successors are sent again
  levels: [client]
  rules: [SR-03]
  peers: *current
  steps:
    - client: {}
    - send: submit_many
      with:
        tasks:
          - {kind: work, key: "1", sequence: s}
          - {kind: work, key: "2", sequence: s}
          - {kind: work, key: "3", sequence: t}
          - {kind: work, key: "4", sequence: s}
          - {kind: work, key: "5", sequence: s}
      as: sent
    - admit: a
      count: 5
      in_order: true
      refuse_once: {"2": invalid_field}
    - await: sent
      expect: {outcomes: [{task_id: "1"}, {type: invalid_field}, {task_id: "3"}, {task_id: "4"}, {task_id: "5"}]}

- name: parent-at-a-full-pool
  title: A child is sent again only after its parent has found room
  levels: [client]
  rules: [SR-03, SR-04]
  peers: *current
  steps:
    - client: {}
    - send: submit_many
      with:
        tasks:
          - {kind: work, key: "1"}
          - {kind: work, key: "2", deps: [{key: "1"}]}
      as: sent
    # `declared` makes the peer refuse the child behind its parent; the client learns of no sequence.
    - {admit: a, count: 0, any_call: true, park: true, full: ["1"], declared: family, details: {has_children: "true"}, tasks: []}
    - {admit: a, count: 1, any_call: true, unpark: true, in_order: true}
    - await: sent
    - numbered_outcomes: sent

- name: no-gap
  title: After a refusal, the list's later tasks of that sequence that hold it are refused, in any request
  levels: [client]
  rules: [SR-07]
  peers: *current
  cases:
    - {case: by-the-server, bytes: 1, count: 5, once: {"2": invalid_field}, error: invalid_field}
    - {case: by-the-client, bytes: 300000, count: 4, once: {}, error: too_large}
  steps:
    - client: {max_tasks_per_batch: 3, max_message_bytes: 262144}
    - send: submit_many
      with:
        tasks:
          - &held {kind: work, key: "1", sequence: s, hold_on_failure: true}
          - {<<: *held, key: "2", payload_bytes: "{bytes}"}
          - {<<: *held, key: "3"}
          - {<<: *held, key: "4", sequence: t}
          - {<<: *held, key: "5", pool: default}
          - {kind: work, key: "6", sequence: s}
          - {<<: *held, key: "7"}
          - {<<: *held, key: "8", sequence: t}
      as: sent
    - admit: a
      count: "{count}"
      refuse_once: "{once}"
      tasks: [{key: "1"}, {key: "4"}, {key: "6"}, {key: "8"}]
    - await: sent
      expect:
        outcomes:
          - {task_id: "1"}
          - {type: "{error}"}
          - &behind {type: predecessor_refused}
          - {task_id: "4"}
          - *behind
          - {task_id: "6"}
          - *behind
          - {task_id: "8"}
    - send: submit # Another call is not affected.
      with: {task: {<<: *held, key: "9"}}
      as: sent
    - admit: a
      count: 1
    - await: sent

- name: no-gap-after-a-lost-answer
  title: A task that holds its sequence does not pass one whose outcome is unknown
  levels: [client]
  rules: [SR-07]
  peers: *current
  steps:
    - client: {max_tasks_per_batch: 2}
    - send: submit_many
      with: {tasks: [{kind: work, sequence: s}, {<<: *held, key: "2"}, {<<: *held, key: "3"}]}
      as: sent
    - {call: a, method: SubmitTasks, refuse: {code: UNAVAILABLE}}
    - await: sent
      expect: {outcomes: [&unknown-outcome {family: unavailable}, *unknown-outcome, *unknown-outcome]}

- name: later-call-waits
  title: A later submit waits for the request in flight, but not one to another pool
  levels: [client]
  rules: [SR-02]
  peers: *current
  steps:
    - client: {}
    - send: submit
      with: {task: {kind: work, key: "1", sequence: s}}
      as: first
    - call: a
      method: SubmitTasks
      as: open
    - send: submit
      with: {task: {kind: work, key: "2", sequence: s}}
      as: second
    - send: submit
      with: {task: {kind: work, key: "3", sequence: s, pool: other}}
      as: elsewhere
    - admit: a
      count: 1
      in_order: true
      tasks: [{key: "3"}]
    - await: elsewhere
    - end: open
      code: UNAVAILABLE
      reason: not_leader
    - admit: a
      count: 2
      in_order: true
    - await: first
    - await: second

- name: older-server
  title: A sequence never reaches a server that would ignore it, and works once that is upgraded
  levels: [client]
  rules: [SR-01, SR-05]
  peers: *current
  steps:
    - client: {}
    - send: submit_many
      with: {tasks: [{kind: work, sequence: s}, {kind: work, key: plain}]}
      as: sent
    - &unknown {call: a, method: SubmitTasks, refuse: {code: UNIMPLEMENTED}}
    - call: a
      method: SubmitMany
      request: {tasks: [{key: plain}]}
      answer: {outcomes: [{response: {id: 7}}]}
    - await: sent
      expect: {outcomes: [{type: unsupported}, {task_id: "7"}]}
    - for_each:
        - {command: submit, given: {task: {kind: work, sequence: s}}}
        - {command: submit, given: {task: {kind: work, hold_on_failure: true}}}
        - {command: submit_batch, given: {tasks: [{kind: work}, {kind: work, sequence: s}]}}
      steps:
        - send: "{command}"
          with: "{given}"
          as: sent
        - *unknown
        - &unsupported {await: sent, fails: {family: unsupported}}
    - send: put_schedule
      with: {schedule: *sequenced}
      as: sent
    - {call: a, method: SaveRecurring, refuse: {code: UNIMPLEMENTED}}
    - *unsupported
    - send: list
      with: {sequence: s}
      as: sent
    - call: a
      method: ListTasks
      request: {sequence: s}
      answer: {tasks: [{id: 8, status: ready}]}
    - *unsupported
    - send: submit
      with: {task: {kind: work, key: "9", sequence: s}}
      as: sent
    - admit: a
      count: 1
    - await: sent
      expect: {task_id: "9"}

- name: subtasks-need-the-flag
  title: Without Registered.sequences, a subtask or compensation in a sequence fails as unsupported
  levels: [steps]
  rules: [WP-90]
  steps:
    - script_worker: {protocol_version: 7}
    - for_each:
        - {n: 1, call: &subtask {op: subtask, task: {kind: part, sequence: s}}}
        - {n: 2, call: &compensate {op: compensate, name: undo, task: {kind: undo, sequence: s}}}
        - {n: 3, call: {op: first, name: race, calls: [{op: receive, signal: go}, *subtask]}}
      steps:
        - script: "{n}"
          calls: ["{call}"]
          reports: [{fail: {permanent: true, message: {contains: unsupported}}}]

- name: subtasks-after-resuming
  title: A sequenced subtask or compensation is not sent again to a server without the flag
  levels: [resume, steps]
  rules: [WP-90]
  cases:
    - {case: subtask, call: *subtask, report: {suspend: {waits: [{subtask: {sequence: s}}]}}}
    - {case: compensation, call: *compensate, report: {record: {compensation: {sequence: s}}}}
  steps:
    - script_worker: {protocol_version: 7, sequences: true}
    - script: 1
      calls: ["{call}"]
    - reports: s
      confirm: false
      expect: ["{report}"]
    - end: s
      code: UNAVAILABLE
    - stream: a
      accept: {protocol_version: 6, adopted: [1]}
    - reports: s
      expect: [{fail: {lease: 1}}]

- name: full-pool
  title: On a real server a sequence runs in order through a pool that has room for one task
  levels: [core, client]
  rules: [SR-04]
  cluster: {}
  steps:
    - worker: {pool: blocking, slots: 4}
    - client: {max_tasks_per_batch: 5, deadline: 30}
    - numbered_tasks: tasks
      count: 12
      task: {sequence: s, pool: blocking}
    - ask: submit_many
      with: {tasks: "{tasks}"}
      expect: {outcomes: {each: {task_id: {present: true}}}}
    - facts: attempt_started
      count: 12
      rising: key

- name: declared
  title: A kind's sequence and hold act like a task's own, in one request or several, through another shard
  levels: [core, client, kinds]
  rules: [SR-03, SR-07, SR-08]
  cluster: {shards: {left: [], right: [llm]}}
  seconds: 60
  cases:
    - {case: one-request, most: 100}
    - {case: several-requests, most: 3}
  steps:
    - client: {endpoint: "{right}", max_tasks_per_batch: "{most}", max_message_bytes: 262144, deadline: 30}
    - {until: get_kind, with: {name: work}, expect: {}}
    - {post: /v1/kinds/default/both, method: PUT, body: {options: {sequence: s, hold_on_failure: true}}}
    - {post: /v1/kinds/default/holds, method: PUT, body: {options: {hold_on_failure: true}}}
    - {post: /v1/kinds/default/follows, method: PUT, body: {options: {sequence: s}}}
    - {post: /v1/kinds/blocking/work, method: PUT, body: {options: {sequence: s}}}
    - for_each:
        - {refused: &needs-absent {kind: both, resources: {absent: 1}}, error: resource_unknown}
        - {refused: {kind: follows, payload_bytes: 300000}, error: too_large}
        - {refused: {kind: plain, sequence: s, payload_bytes: 300000}, error: too_large}
      steps:
        - ask: submit_many
          with:
            tasks:
              - {kind: both}
              - "{refused}"
              - {kind: both}
              - {kind: follows}
              - {kind: holds, sequence: s}
              - {kind: follows, hold_on_failure: true}
              - {kind: plain, sequence: s, hold_on_failure: true}
              - {kind: both, sequence: t}
              - {kind: both, tenant: acme}
              - {kind: both, pool: llm}
              - {kind: holds}
          expect:
            outcomes: [&in {task_id: {present: true}}, {type: "{error}"}, *behind, *in, *behind, *behind, *behind, *in, *in, *in, *in]
    - ask: submit_together
      with: {tasks: [*needs-absent, {kind: both}, {kind: both}, *needs-absent]}
      expect: {outcomes: [{type: resource_unknown}, *in, *in, {type: resource_unknown}]}
    - worker: {endpoint: "{left}", pool: blocking, slots: 4}
    - {numbered_tasks: tasks, count: 12, task: {pool: blocking}}
    - {ask: submit_many, with: {tasks: "{tasks}"}, expect: {outcomes: {each: *in}}}
    - {facts: attempt_started, count: 12, rising: key}
    - {ask: submit_together, with: {task: {kind: work, pool: blocking}, count: 6}, expect: {outcomes: {each: *in}}}

- name: declared-order
  title: A list that is split looks up its kinds, and without an answer it is sent in order
  levels: [client, kinds]
  rules: [SR-08]
  peers: &declaring {a: {knows: [SubmitTasks, GetSequenceDefaults]}}
  steps:
    - client: {max_tasks_per_batch: 16}
    # Connecting could take up the brief wait for a lookup.
    - &connect {send: get, with: {target: {id: "1"}}, as: connected}
    - &accept {call: a, method: Get, answer: {id: 1, status: ready}}
    - await: connected
    - {numbered_tasks: tasks, count: 48}
    - {send: submit_many, with: {tasks: "{tasks}"}, as: sent}
    - {call: a, method: GetSequenceDefaults, answer: {kinds: [{kind: work, sequence: s}]}}
    - &in-order {admit: a, count: 48, declared: s, in_order: true, end_first: [{code: UNAVAILABLE}]}
    - await: sent
    - {send: submit_many, with: {tasks: "{tasks}"}, as: sent}
    - &no-lookup {call: a, method: GetSequenceDefaults, refuse: {code: UNAVAILABLE}}
    - *in-order
    - await: sent

- name: declared-hold-after-a-lost-answer
  title: A short list is sent without a lookup, but after a failure its tasks wait for one
  levels: [client, kinds]
  rules: [SR-07, SR-08]
  peers: *declaring
  steps:
    - client: {}
    - send: submit_many
      with: {tasks: [{kind: work}, {kind: work, key: "2"}, {kind: work, key: "3", sequence: t}]}
      as: sent
    - {call: a, method: SubmitTasks, refuse: {code: UNAVAILABLE}}
    - *no-lookup
    - {call: a, method: GetSequenceDefaults, answer: {kinds: [{kind: work, sequence: s, hold_on_failure: true}]}}
    - {admit: a, count: 1, tasks: [{key: "3"}]}
    - {await: sent, expect: {outcomes: [*unknown-outcome, *unknown-outcome, {task_id: "3"}]}}

- name: lookup-at-a-lost-shard
  title: Behind a failed task, only a task with a key waits for its shard to answer a lookup
  levels: [client, kinds]
  rules: [SR-08]
  peers: *declaring
  steps:
    - client: {max_message_bytes: 262144}
    - send: submit_many
      with: {tasks: [{kind: work, payload_bytes: 300000}, {kind: work}, {kind: work, key: "3", sequence: t}]}
      as: sent
    - {call: a, method: GetSequenceDefaults, refuse: {code: UNAVAILABLE, reason: shard_unavailable}}
    - {call: a, method: GetSequenceDefaults, answer: {}}
    - {admit: a, count: 1, tasks: [{key: "3"}]}
    - {await: sent, expect: {outcomes: [{type: too_large}, {type: shard_unavailable}, {task_id: "3"}]}}

- name: ordered-backlog
  title: Requests that wait for their turn hold up a list's other pools no sooner than concurrent ones
  levels: [client, performance]
  rules: [SR-02]
  peers: *current
  steps:
    - client: {max_tasks_per_batch: 1}
    - send: submit_many
      with: {tasks: [&slow {kind: work, sequence: s}, *slow, *slow, *slow, *slow, *slow, {kind: work, sequence: s, pool: llm}]}
      as: sent
    - {call: a, method: SubmitTasks, as: first}
    - {call: a, method: SubmitTasks, as: second}

- name: lookups-at-a-silent-shard
  title: A list waits for unanswered lookups once, not once for each pool
  levels: [client, kinds]
  rules: [SR-08]
  peers: *declaring
  steps:
    - client: {max_tasks_per_batch: 1}
    - *connect
    - *accept
    - await: connected
    - {send: submit_many, with: {tasks: [{kind: work, pool: p}, {kind: work, pool: q}, {kind: work, sequence: s}]}, as: sent}
    - {call: a, method: GetSequenceDefaults, request: {pool: p}, as: silent}
    - {call: a, method: SubmitTasks, as: submitted}
    - {send: submit_many, with: {tasks: [{kind: work, pool: r}, {kind: work, pool: r}]}, as: next}
    - {call: a, method: GetSequenceDefaults, request: {pool: r}}

- name: full-pool-after-a-refusal
  title: A task without a hold waits for room although an earlier one was refused
  levels: [client]
  rules: [SR-04]
  peers: *current
  steps:
    - client: {}
    - send: submit_many
      with: {tasks: [{kind: work, key: "1", sequence: s}, {kind: work, key: "2", sequence: t}]}
      as: sent
    - {admit: a, count: 2, refuse_once: {"1": invalid_field}, full: ["2"]}
    - {await: sent, expect: {outcomes: [{type: invalid_field}, {task_id: "2"}]}}

- name: bypass
  title: A request that waits for room holds back only its own sequences
  levels: [client]
  rules: [SR-02, SR-09]
  peers: *current
  steps:
    - client: {deadline: 30}
    - send: submit_many
      with:
        tasks:
          - {kind: work, key: "1", sequence: s}
          - {kind: work, key: "2", sequence: t}
          - {kind: work, key: "3", sequence: u}
          - {kind: work, key: "21", sequence: "y", tenant: acme}
          - {kind: work, key: "22", sequence: z, tenant: acme}
      as: first
    - {admit: a, count: 1, full: ["1", "2", "21", "22"]}
    - {call: a, method: SubmitTasks, request: {mode: one}, as: parked}
    - send: submit_many
      with:
        tasks:
          - {kind: work, key: "4", sequence: s}
          - {kind: work, key: "5", sequence: t}
          - {kind: work, key: "6", sequence: v}
          - {kind: work, key: "7", sequence: u, supersede: waiting}
      as: second
    - {admit: a, count: 1, in_order: true, full: ["6"], tasks: [{key: "7"}]}
    - send: submit_many
      with:
        tasks:
          - {kind: work, key: "8", sequence: v} # Behind the one that was just refused.
          - {kind: work, key: "9", sequence: w}
          - {kind: work, key: "10", sequence: x, deps: [{key: "9"}]}
          - {kind: work, key: "23", sequence: s, tenant: acme} # The credential may be acme's.
          - {kind: work, key: "24", sequence: "y"}
          - {kind: work, key: "25", sequence: z, tenant: acme}
          - {kind: work, key: "11", sequence: z, tenant: other}
      as: third
    - {admit: a, count: 1, in_order: true, end_first: [{code: UNAVAILABLE}], tasks: [{key: "11"}]}
    - {answer: parked, with: {ids: [1]}}
    - {admit: a, count: 12, in_order: true}
    - {await: first, expect: &all-in {outcomes: {each: *in}}}
    - {await: second, expect: *all-in}
    - {await: third, expect: *all-in}
    # Closing ends both the request in flight and the tasks that are queued behind it.
    - {send: submit, with: {task: {kind: work, key: "31", sequence: s}}, as: head}
    - {call: a, method: SubmitTasks, as: unanswered}
    - {send: submit, with: {task: {kind: work, key: "32", sequence: s}}, as: queued}
    - {send: get, with: {target: {id: "1"}}, as: later}
    - {call: a, method: Get, answer: {id: 1, status: ready}}
    - {await: later}
    - ask: close_client
    - {await: head, fails: {type: closed}}
    - {await: queued, fails: {type: closed}}

- name: bypass-within-a-request
  title: A task passes the waiting head of its own request once its predecessor has failed
  levels: [client]
  rules: [SR-09]
  peers: *current
  steps:
    - client: {deadline: 60}
    - send: submit_many
      with:
        tasks:
          - {kind: work, key: "1", sequence: s}
          - {kind: work, key: "2", sequence: s}
          - {kind: work, key: "3", sequence: t}
          - {kind: work, key: "4", sequence: t}
          - {kind: work, key: "5", sequence: t}
          - {kind: work, key: "6", sequence: t}
      as: sent
    - {admit: a, count: 2, park: true, full: ["1", "5"], refuse_once: {"3": invalid_field}, tasks: [{key: "4"}]}
    - &make-room {admit: a, count: 0, unpark: true}
    - {admit: a, count: 3, in_order: true}
    - {await: sent, expect: {outcomes: [*in, *in, &invalid {type: invalid_field}, *in, *in, *in]}}

- name: bypass-within-a-declared-request
  title: A task also passes the head of its request if their kinds declare the sequences
  levels: [client, kinds]
  rules: [SR-08, SR-09]
  peers: *declaring
  timed: true
  steps:
    - client: {deadline: 60}
    - send: submit_many
      with: {tasks: [{kind: work, key: "1"}, {kind: work, key: "2"}, {kind: other, key: "3"}, {kind: other, key: "4"}, {kind: other, key: "5"}]}
      as: sent
    - &head-is-full {admit: a, any_call: true, count: 1, declared: {work: s, other: t}, full: ["1"], refuse_once: {"3": invalid_field, "4": invalid_field}}
    - &lookup {call: a, method: GetSequenceDefaults, answer: {kinds: [{kind: work, sequence: s}, {kind: other, sequence: t}]}}
    - {<<: *head-is-full, count: 2, park: true, tasks: [{key: "5"}]}
    - *make-room
    - {admit: a, any_call: true, count: 1, tasks: [{key: "2"}]}
    - {await: sent, expect: {outcomes: [*in, *in, *invalid, *invalid, *in]}}

- name: bypass-of-declared-lists
  title: Two lists that wait in a kind's sequence do not hold back a task of another kind
  levels: [client, kinds]
  rules: [SR-08, SR-09]
  peers: *declaring
  timed: true
  steps:
    - client: {deadline: 60}
    - for_each: [{}, {}]
      steps: &list-waits
        - {send: submit_many, with: {tasks: [{kind: other, key: "5"}, {kind: work, key: "1"}, {kind: work, key: "2"}, {kind: work, key: "6"}]}}
        - *head-is-full
        - *lookup
        - {<<: *head-is-full, count: 0, park: true, tasks: []}
    - {send: submit, with: {task: {kind: other, key: "7"}}, as: passing}
    - {admit: a, any_call: true, count: 1, tasks: [{key: "7"}]}
    - {await: passing, expect: *in}

- name: bypass-after-a-failed-lookup
  title: A lookup that has failed is repeated, and then other sequences pass the list
  levels: [client, kinds]
  rules: [SR-08, SR-09]
  peers: *declaring
  timed: true
  steps:
    - client: {deadline: 60}
    - {send: submit_many, with: {tasks: [{kind: work, key: "5", sequence: u}, {kind: work, key: "1"}]}, as: sent}
    - *head-is-full
    - *no-lookup
    - {admit: a, any_call: true, count: 0, park: true, tasks: []}
    - {send: submit_many, with: {tasks: [{kind: work, key: "6", sequence: s}, {kind: work, key: "7", sequence: t}]}, as: next}
    - *lookup
    - {admit: a, any_call: true, count: 1, tasks: [{key: "7"}]}
    - *make-room
    - {admit: a, any_call: true, count: 1, tasks: [{key: "6"}]}
    - {await: sent, expect: *all-in}
    - {await: next, expect: *all-in}

- name: declared-lists-are-bounded
  title: At most 64 lists that wait in a kind's sequence give up their place among the requests in flight
  levels: [client, kinds]
  rules: [SR-09]
  languages: [go, typescript, rust]
  because: In Python such a list keeps its place.
  peers: *declaring
  timed: true
  steps:
    - client: {deadline: 60}
    - for_each: [{}, {}, {}, {}, {}, {}] # 66 lists: two more keep their places.
      steps: [{for_each: [{}, {}, {}, {}, {}, {}, {}, {}, {}, {}, {}], steps: *list-waits}]
    - {ask: submit, with: {task: {kind: other, key: "8"}, call_deadline: 0.2}, fails: {type: deadline}}
    - {send: submit, with: {task: {kind: other, key: "7"}}}
    - *make-room
    - {admit: a, any_call: true, count: 3, tasks: [{key: "2"}, {key: "6"}, {key: "7"}]}

- name: supersede-in-a-full-pool
  title: On a real server a task supersedes in a full pool while other sequences wait for room
  levels: [core, client]
  rules: [SR-09]
  cluster: {}
  steps:
    - client: {max_tasks_per_batch: 2, deadline: 30}
    - &latest {ask: submit, with: {task: {kind: work, pool: blocking, sequence: latest, supersede: waiting}}, expect: *in}
    - send: submit_many
      with:
        tasks:
          - &waits {kind: work, pool: blocking, sequence: s}
          - {<<: *waits, sequence: t}
          - {<<: *waits, sequence: u}
          - *waits
          - {<<: *waits, sequence: v}
      as: sent
    - *latest
    - *latest
    - worker: {pool: blocking, slots: 4}
    - {await: sent, expect: *all-in}

- name: failover
  title: A sequence that is submitted while the leader is killed keeps its order
  levels: [resume, client]
  rules: [SR-02]
  cluster: {replicas: 2, store: sqlite}
  proxies: {way: {to: [r0, r1]}}
  seconds: 60
  steps:
    - client: {endpoint: "{way}", deadline: 50, max_tasks_per_batch: 2}
    - ask: submit
      with: {task: {kind: work, key: "0", sequence: s}}
    - proxy: way
      delay: 0.02
    - numbered_tasks: tasks
      count: 40
      task: {sequence: s}
    - send: submit_many
      with: {tasks: "{tasks}"}
      as: sent
    - until: get
      with: {target: {key: "3"}}
      expect: {}
    - kill: r0
    - await: sent
      expect: {outcomes: {each: {task_id: {present: true}}}}
    - worker: {endpoint: "{r1}", slots: 4}
    - facts: attempt_started
      count: 41
      rising: key

- name: superseded
  title: A superseded task names its successor in its result, error, state and event
  levels: [core, client]
  rules: [SR-06]
  cluster: {}
  steps:
    - client: {}
    - worker: {}
      handlers: {quick: {act: echo}}
    - send: watch
      with: {pools: [default]}
    - watch_is_on: quick
    - ask: submit
      with: {task: &debounced {kind: quick, sequence: s, supersede: waiting, delay: 600, max_delay: 900}}
      as: old
    - ask: submit
      with: {task: *debounced}
      as: new
    - ask: wait
      with: &old {target: {id: "{old.task_id}"}}
      expect: {result: &by {status: cancelled, superseded_by: "{new.task_id}"}}
    - ask: result
      with: *old
      fails: {<<: *by, type: task_failed}
    - ask: get
      with: *old
      expect: {task: *by}
    - fact: event
      like: *by
    - ask: detail
      with: {target: {id: "{new.task_id}"}}
      expect: {spec: {sequence: s, supersede: waiting, max_delay: 900}}

- name: held
  title: A failed head holds its sequence, which can be listed and released
  levels: [core, client]
  cluster: {}
  steps:
    - client: {}
    - ask: submit_many
      with:
        tasks:
          - {kind: fails, key: head, sequence: s, tenant: acme, hold_on_failure: true}
          - {kind: works, key: next, sequence: s, tenant: acme, payload: 2}
          - {kind: fails, key: other, sequence: t, hold_on_failure: true}
      as: sent
    - ask: list
      with: {sequence: s}
      expect: {tasks: [{key: head, sequence: s}, {key: next, status: blocked, sequence_head: "{sent.outcomes.0.task_id}"}]}
    - worker: {}
      handlers: {fails: {act: permanent, message: never}, works: {act: echo}}
    - until: held_sequences
      with: {page_size: 1}
      expect:
        sequences:
          unordered:
            - {sequence: s, pool: default, tenant: acme, task_id: "{sent.outcomes.0.task_id}", waiting: 1, since: {at_least: 1}}
            - {sequence: t, waiting: 0}
    - ask: release_sequence
      with: {sequence: s}
      expect: {changed: false}
    - ask: release_sequence
      with: {sequence: t, held_by: "0"}
      fails: {type: invalid_field}
    - ask: release_sequence
      with: {sequence: t, held_by: "{sent.outcomes.0.task_id}"}
      expect: {changed: false}
    - ask: release_sequence
      with: {sequence: t, held_by: "{sent.outcomes.2.task_id}"}
      expect: {changed: true}
    - ask: release_sequence
      with: {sequence: s, pool: default, tenant: acme}
      expect: {changed: true}
    - ask: result
      with: {target: {key: next}}
      expect: {output: 2}

- name: interval-schedule
  title: A schedule keeps its interval, bounds, jitter, day rule and sequence
  levels: [client]
  cluster: {}
  steps:
    - client: {}
    - for_each:
        - spec: {name: a, every: 90, jitter: 1.5, start_at: "4000000000000000000", end_at: "4100000000000000000", template: {kind: work, sequence: s, hold_on_failure: true}}
        - spec: {name: b, cron: "1 1 1-7 * 0", both_days: true, template: {kind: work}}
      steps:
        - ask: put_schedule
          with: {schedule: "{spec}"}
        - ask: get_schedule
          with: {name: "{spec.name}"}
          expect: {spec: "{spec}"}

# What a client sends, when it sends it again, and what it makes of the answers.

- name: coalescing
  title: Submits that are begun together go out together, at most two requests at a time unless they are full
  levels: [client, performance]
  steps:
    - client: {}
    - send: submit_together
      with: {task: {kind: work, key: k}, count: 400}
      as: submitted
    - submits: a
      count: 400
      requests: {at_most: 40}
      in_flight: {at_most: 2}
    - await: submitted
      expect: {outcomes: {size: 400, each: {duplicate: false, task_id: {present: true}}}}
    - calls: a
      method: Submit
      total: 0

- name: full-requests
  title: Five full requests are in flight at once, since waiting would not make them larger
  levels: [client, performance]
  steps:
    - client: {max_tasks_per_batch: 2}
    - numbered_tasks: tasks
      count: 10
    - send: submit_many
      with: {tasks: "{tasks}"}
      as: submitted
    - for_each: [{n: 1}, {n: 2}, {n: 3}, {n: 4}, {n: 5}]
      steps:
        - call: a
          method: SubmitMany
          request: {tasks: {size: 2}}
          as: "call-{n}"
    - for_each: [{n: 1}, {n: 2}, {n: 3}, {n: 4}, {n: 5}]
      steps:
        - answer: "call-{n}"
          with: {outcomes: [{response: {id: "{n}"}}, {response: {id: "1{n}"}}]}
    - await: submitted
      expect: {outcomes: {size: 10, each: {task_id: {present: true}}}}

- name: pools-apart
  title: Submits to a pool whose shard does not answer hold up nobody else's
  levels: [client, performance]
  steps:
    - client: {}
    - for_each: [{n: 1}, {n: 2}]
      steps:
        - send: submit
          with: {task: {kind: work, pool: slow, key: "k{n}"}}
          as: "slow-{n}"
        - call: a
          method: SubmitMany
          request: {tasks: [{pool: slow, key: "k{n}"}]}
          as: "call-{n}"
    - send: submit
      with: {task: {kind: work, pool: other}}
      as: quick
    - call: a
      method: SubmitMany
      request: {tasks: [{pool: other}]}
      answer: {outcomes: [{response: {id: 3}}]}
    - await: quick
      expect: {task_id: "3"}
    - for_each: [{n: 1}, {n: 2}]
      steps:
        - unanswered: "slow-{n}"
        - answer: "call-{n}"
          with: {outcomes: [{response: {id: "{n}"}}]}
        - await: "slow-{n}"
          expect: {task_id: "{n}"}

- name: requests-are-bounded
  title: A request has at most max_tasks_per_batch tasks and half of the largest message
  levels: [client]
  cases:
    - case: by-count
      options: {max_tasks_per_batch: 10}
      task: {kind: work}
      size: 10
    - case: by-bytes
      options: {max_message_bytes: 400000}
      task: {kind: work, payload_bytes: 60000}
      size: 3
  steps:
    - client: "{options}"
    - send: submit_together
      with: {task: "{task}", count: 60}
      as: submitted
    - submits: a
      count: 60
      most: {at_most: "{size}"}
    - await: submitted
      expect: {outcomes: {size: 60}}

- name: order
  title: Tasks of a list keep their order in each request, and outcomes keep that of the list
  levels: [client]
  steps:
    - client: {max_tasks_per_batch: 100}
    - numbered_tasks: tasks
      count: 350
    - send: submit_many
      with: {tasks: "{tasks}"}
      as: submitted
    - submits: a
      count: 350
      in_order: true
    - await: submitted
    - numbered_outcomes: submitted

- name: lost-request
  title: A lost request is sent again for tasks with a key; the others fail, outcome unknown
  levels: [client]
  steps:
    - client: {}
    - send: submit_many
      with: {tasks: [{kind: work, key: a}, {kind: work}, {kind: work, key: b}]}
      as: submitted
    - call: a
      method: SubmitMany
      request: {tasks: [{key: a}, {kind: work}, {key: b}]}
      refuse: {code: UNAVAILABLE}
    - call: a
      method: SubmitMany
      request: {tasks: [{key: a}, {key: b}]}
      answer: {outcomes: [{response: {id: 1, duplicate: true}}, {response: {id: 2}}]}
    - await: submitted
      expect:
        outcomes:
          - {task_id: "1", duplicate: true}
          - {family: unavailable, not_executed: false}
          - {task_id: "2", duplicate: false}

- name: refused-unexecuted
  title: What a server refused without executing it is sent again, keys or not
  levels: [client]
  cases: [{case: not-leader, reason: not_leader}, {case: stopping, reason: stopping}]
  steps:
    - client: {}
    - send: submit_many
      with: {tasks: [{kind: work}, {kind: work}]}
      as: submitted
    - call: a
      method: SubmitMany
      refuse: {code: UNAVAILABLE, reason: "{reason}"}
    - call: a
      method: SubmitMany
      request: {tasks: {size: 2}}
      answer: {outcomes: [{response: {id: 1}}, {response: {id: 2}}]}
    - await: submitted
      expect: {outcomes: [{task_id: "1"}, {task_id: "2"}]}

- name: connection-refused
  title: A call that found no server at all is made again, keys or not
  levels: [client]
  steps:
    - stop_peer: a
    - client: {}
    - send: submit
      with: {task: {kind: work}}
      as: submitted
    - pause: 0.3
    - unanswered: submitted
    - start_peer: a
    - call: a
      method: SubmitMany
      answer: {outcomes: [{response: {id: 5}}]}
    - await: submitted
      expect: {task_id: "5"}

- name: full-queue
  title: A task that finds its queue full is sent again as a call that may wait
  levels: [client]
  steps:
    - client: {}
    - send: submit_many
      with: {tasks: [{kind: work, key: a}, {kind: work, key: b}]}
      as: submitted
    - submit_many_outcomes: a
      outcomes: [{reason: queue_full, code: RESOURCE_EXHAUSTED}, {id: 2}]
    - call: a
      method: Submit
      request: {task: {key: a}}
      answer: {id: 1}
    - await: submitted
      expect: {outcomes: [{task_id: "1"}, {task_id: "2"}]}

- name: full-without-wait
  title: A task is not sent again if the server says that no call would wait for room
  levels: [client]
  steps:
    - client: {}
    - send: submit
      with: {task: {kind: work}}
      as: submitted
    - submit_many_outcomes: a
      outcomes: [{reason: queue_full, code: RESOURCE_EXHAUSTED, details: {no_wait: "true"}}]
    - await: submitted
      fails: {type: queue_full}

- name: full-then-unanswered
  title: A task that was sent again after a full queue may exist, so its deadline is no queue_full
  levels: [client]
  steps:
    - client: {}
    - send: submit
      with: {task: {kind: work}, call_deadline: 5}
      as: submitted
    - submit_many_outcomes: a
      outcomes: [{reason: queue_full, code: RESOURCE_EXHAUSTED}]
    - call: a
      method: Submit
    - await: submitted
      fails: {family: deadline, not_executed: false}

- name: refused-then-unanswered
  title: A standby's refusal implies nothing about a later try that is not answered
  levels: [client]
  cases:
    - {case: single, do: submit, method: SubmitMany, with: {task: {kind: work}, call_deadline: 5}}
    - {case: batch, do: submit_batch, method: SubmitBatch, with: {tasks: [{kind: work}], call_deadline: 5}}
  steps:
    - client: {}
    - send: "{do}"
      with: "{with}"
      as: submitted
    - call: a
      method: "{method}"
      refuse: {code: UNAVAILABLE, reason: not_leader}
    - call: a
      method: "{method}"
    - await: submitted
      fails: {family: {one_of: [unavailable, deadline]}, not_executed: false}

- name: unsent-at-the-deadline
  title: At the deadline of a list, the tasks that were never sent are marked as not executed
  levels: [client]
  steps:
    - client: {max_tasks_per_batch: 1}
    - numbered_tasks: tasks
      count: 12
    - send: submit_many
      with: {tasks: "{tasks}", call_deadline: 5}
      as: submitted
    - await: submitted
      expect:
        outcomes:
          - &sent {family: deadline, not_executed: false}
          - *sent
          - *sent
          - *sent
          - *sent
          - &unsent {family: deadline, not_executed: true}
          - *unsent
          - *unsent
          - *unsent
          - *unsent
          - *unsent
          - *unsent

- name: outcome-per-task
  title: Each task of a list has its own outcome, refused ones with their reason
  levels: [client]
  steps:
    - client: {}
    - send: submit_many
      with: {tasks: [{kind: work, key: a}, {kind: work}, {kind: work}]}
      as: submitted
    - submit_many_outcomes: a
      outcomes:
        - {id: 1}
        - {reason: pool_unknown, code: NOT_FOUND}
        - {reason: dependency_unknown, code: NOT_FOUND}
    - await: submitted
      expect:
        outcomes:
          - {task_id: "1"}
          - {type: pool_unknown, family: not_found}
          - {type: dependency_unknown, family: not_found}

- name: batch
  title: A batch is one request, and a refusal names the member
  levels: [client]
  steps:
    - client: {}
    - send: submit_batch
      with: {tasks: [{kind: work, key: a}, {kind: work, deps: [{key: a}]}]}
      as: first
    - call: a
      method: SubmitBatch
      request:
        tasks: [{key: a}, {deps: [{target: {key: a}}]}]
      answer: {tasks: [{id: 1}, {id: 2}]}
    - await: first
      expect: {outcomes: [{task_id: "1"}, {task_id: "2"}]}
    - send: submit_batch
      with: {tasks: [{kind: work}, {kind: work}]}
      as: second
    - call: a
      method: SubmitBatch
      refuse:
        {code: INVALID_ARGUMENT, reason: cycle, details: {index: "1", field: deps}, message: a cycle}
    - await: second
      fails:
        {type: cycle, family: invalid_request, message: {contains: a cycle}, details: {index: "1"}}

- name: idempotent-retry
  title: A call that changes nothing when repeated is repeated on UNAVAILABLE until it is answered
  levels: [client]
  cases:
    - case: get
      command: get
      method: Get
      answer: {id: 7, status: running}
      expect: {task: {task_id: "7", status: running}}
    - case: cancel
      command: cancel
      method: Cancel
      answer: {cancelled: true}
      expect: {changed: true}
    - case: detail
      command: detail
      method: Describe
      answer: {info: {id: 7, status: ready}, spec: {kind: work}}
      expect: {task: {task_id: "7"}}
  steps:
    - client: {}
    - send: "{command}"
      with: {target: {id: "7"}}
      as: answer
    - call: a
      method: "{method}"
      refuse: {code: UNAVAILABLE}
    - call: a
      method: "{method}"
      refuse: {code: UNAVAILABLE, reason: store_unavailable}
    - call: a
      method: "{method}"
      answer: "{answer}"
    - await: answer
      expect: "{expect}"

- name: not-repeated
  title: A call that may have taken effect is not repeated, unless nothing was executed
  levels: [client]
  steps:
    - client: {}
    - send: retry
      with: {target: {id: "7"}}
      as: lost
    - call: a
      method: Retry
      refuse: {code: UNAVAILABLE}
    - await: lost
      fails: {family: unavailable}
    - send: retry
      with: {target: {id: "7"}}
      as: unexecuted
    - call: a
      method: Retry
      refuse: {code: UNAVAILABLE, reason: not_leader}
    - call: a
      method: Retry
      answer: {retried: true}
    - await: unexecuted
      expect: {changed: true}
    - calls: a
      method: Retry
      total: 3

- name: only-standbys
  title: A call that meets only standbys is made again until its deadline, at a rate that is bounded
  levels: [client]
  rules: [RR-24, RR-25]
  timed: true
  proxies: {way: {to: [a]}}
  cases:
    - {case: idempotent, command: get, method: Get}
    - {case: not-idempotent, command: retry, method: Retry}
  steps:
    - client: {endpoint: "{way}"}
    - send: "{command}"
      with: {target: {id: "7"}, call_deadline: 3}
      as: answer
    - refuse_calls: a
      method: "{method}"
      refuse: {code: UNAVAILABLE, reason: not_leader}
      until: answer
    - await: answer
      fails: {family: {one_of: [unavailable, deadline]}}
    - calls: a
      method: "{method}"
      total: {at_least: 5, at_most: 250}
    - connections: way
      at_least: 2

- name: deadline
  title: A call that is not answered ends at its deadline
  levels: [client]
  timed: true
  steps:
    - client: {}
    - send: get
      with: {target: {id: "7"}, call_deadline: 1.5}
      as: answer
    - call: a
      method: Get
    - await: answer
      fails: {family: deadline}

- name: deadline-without-a-server
  title: A call that finds no server until its deadline is marked as not executed
  levels: [client]
  steps:
    - client: {}
    - stop_peer: a
    - ask: get
      with: {target: {id: "7"}, call_deadline: 0.5}
      fails: {family: {one_of: [unavailable, deadline]}}

- name: waits-share-a-stream
  title: Waits that begin together share one stream
  levels: [client, performance]
  steps:
    - client: {}
    - send: wait_many
      with: {targets: ["1", "2", "3"]}
      as: waited
    - call: a
      method: WaitMany
      request: {ids: {unordered: [1, 2, 3]}, timeout_s: {at_least: 0.1}}
      as: w
    - write: w
      message: {results: [{id: 2, status: failed, message: "no"}]}
    - write: w
      message:
        results:
          - {id: 1, status: succeeded, output: '"one"', content_type: application/json}
          - {id: 3, status: cancelled}
    - await: waited
      expect:
        results:
          - {task_id: "1", status: succeeded, output_b64: Im9uZSI=, content_type: application/json}
          - {task_id: "2", status: failed, message: "no"}
          - {task_id: "3", status: cancelled}
    - calls: a
      method: WaitMany
      total: 1

- name: wait-goes-on
  title: A wait has no deadline of its own and goes on over broken streams and ended slices
  levels: [client]
  steps:
    - client: {max_wait: 0.4, deadline: 0.5}
    - send: wait
      with: {target: {id: "1"}}
      as: waited
    - call: a
      method: WaitMany
      request: {ids: [1], timeout_s: {at_most: 0.4}}
      refuse: {code: UNAVAILABLE}
    - call: a
      method: WaitMany
      request: {ids: [1]}
      as: w
    - pause: 0.4
    - end: w
    - call: a
      method: WaitMany
      request: {ids: [1]}
      as: w
    - write: w
      message: {results: [{id: 1, status: succeeded}]}
    - await: waited
      expect: {result: {status: succeeded}}

- name: wait-times-out
  title: A wait with a time of its own ends then
  levels: [client]
  timed: true
  steps:
    - client: {}
    - send: wait
      with: {target: {id: "1"}, timeout: 1.5}
      as: waited
    - call: a
      method: WaitMany
    - await: waited
      fails: {type: wait_timeout, family: deadline}

- name: wait-for-an-unknown-task
  title: One unknown task among several waits fails its own wait only
  levels: [client]
  steps:
    - client: {}
    - send: wait
      with: {target: {id: "9"}}
      as: waited
    - call: a
      method: WaitMany
      as: w
    - wait_error: w
      task: 9
      code: NOT_FOUND
      reason: task_unknown
    - await: waited
      fails: {type: task_unknown, family: not_found}

- name: results
  title: A result is the decoded output, or the error that fits how the task ended
  levels: [client]
  cases:
    - case: value
      result: {status: succeeded, output: '{"a":[1,2.5,null]}', content_type: application/json}
      expect: {output: {a: [1, 2.5, null]}}
    - case: bytes
      result: {status: succeeded, output: {b64: AAEC}, content_type: application/octet-stream}
      expect: {output_b64: AAEC}
    - case: failed
      result: {status: failed, message: boom}
      fails: {type: task_failed, family: task_failed, status: failed, message: boom}
    - case: dead-lettered
      result: {status: dead_lettered, message: again}
      fails: {type: task_failed, status: dead_lettered, message: again}
    - case: cancelled
      result: {status: cancelled}
      fails: {type: task_failed, status: cancelled}
    - case: missed
      result: {status: missed}
      fails: {type: task_failed, status: missed}
    - case: output-gone
      result: {status: succeeded, output_available: false}
      fails: {type: output_unavailable, family: output_unavailable}
    - case: poison-output
      result: {status: succeeded, output: '{"a":', content_type: application/json}
      fails: {type: payload, family: payload}
    - case: unknown-content-type
      result: {status: succeeded, output: x, content_type: application/x-unknown}
      fails: {type: payload, family: payload}
  steps:
    - client: {}
    - send: result
      with: {target: {id: "1"}}
      as: answer
    - call: a
      method: WaitMany
      as: w
    - result_of: w
      result: "{result}"
    - await_case: answer

- name: watch-resumes
  title: A watch goes on from the cursor of the last event when its stream breaks
  levels: [client]
  rules: [RR-26]
  steps:
    - client: {}
    - send: watch
      with: {pools: [default], all_transitions: true}
      as: watched
    - call: a
      method: WatchBatches
      request: {age_ms: {at_most: 0}}
      refuse: {code: UNAVAILABLE}
    - call: a
      method: WatchBatches
      request:
        pools: [default]
        all_transitions: true
        after_cursor: {absent: true}
        bookmarks: true
        age_ms: {at_least: 1}
        first_try_unix_ns: {at_least: 1000000000000000000}
      as: w
    - write: w
      message:
        events: [{id: 1, status: running, attempt: 1, at_unix_ns: 5000000, cursor: c1}]
    - fact: event
      like: {task_id: "1", status: running, attempt: 1, at: "5000000", cursor_b64: YzE=}
    - end: w
      code: UNAVAILABLE
    - call: a
      method: WatchBatches
      request: {pools: [default], after_cursor: c1, age_ms: {at_most: 0}}
      as: w
    - write: w
      message: {cursor: c5}
    - write: w
      message:
        events: [{id: 1, status: succeeded, at_unix_ns: 6000000, cursor: c6}]
    - fact: event
      like: {task_id: "1", status: succeeded}
    - end: w
    - call: a
      method: WatchBatches
      request: {after_cursor: c6}
      as: w
    - ask: stop_watch
    - await: watched
    - over: w

- name: watch-bookmark
  title: A bookmark moves the place to go on from, without an event
  levels: [client]
  steps:
    - client: {}
    - send: watch
      with: {ids: ["1", "18446744073709551615"], keys: [k]}
      as: watched
    - call: a
      method: WatchBatches
      request: {ids: [1, 18446744073709551615], keys: [k]}
      as: w
    - write: w
      message: {cursor: c9}
    - write: w
      message: {events: [{id: 1, status: ready, at_unix_ns: 1000000}]}
    - fact: event
    - end: w
      code: UNAVAILABLE
    - call: a
      method: WatchBatches
      request: {after_cursor: c9}

- name: watch-too-slow
  title: A watch that was dropped for being slow goes on from its cursor
  levels: [client]
  steps:
    - client: {}
    - send: watch
      as: watched
    - call: a
      method: WatchBatches
      as: w
    - write: w
      message: {events: [{id: 1, status: ready, at_unix_ns: 1000000, cursor: c1}]}
    - fact: event
    - end: w
      code: DATA_LOSS
      reason: watch_too_slow
    - call: a
      method: WatchBatches
      request: {after_cursor: c1}

- name: watch-cursor-unknown
  title: A watch that cannot go on without a gap ends with an error
  levels: [client]
  steps:
    - client: {}
    - send: watch
      as: watched
    - call: a
      method: WatchBatches
      refuse: {code: DATA_LOSS, reason: cursor_unknown}
    - await: watched
      fails: {type: cursor_unknown, family: watch_lost}

- name: list
  title: A listing reads page after page, empty ones too, and names the shards that it lacks
  levels: [client]
  steps:
    - client: {}
    - send: list
      with:
        filter:
          pools: [p]
          statuses: [running, dead_lettered]
          kinds: [k]
          keys: [a]
          tags: {t: v}
          tenants: [n]
          schedule: s
        page_size: 2
        newest_first: true
      as: listed
    - call: a
      method: ListTasks
      request:
        pools: [p]
        statuses: [running, dead_lettered]
        kinds: [k]
        keys: [a]
        tags: {t: v}
        tenants: [n]
        schedule: s
        limit: 2
        newest_first: true
        after: 0
      answer: {tasks: [{id: 9, status: ready}, {id: 8, status: ready}], next_after: 8}
    - call: a
      method: ListTasks
      request: {after: 8, pools: [p]}
      answer: {next_after: 5, unavailable_shards: [gpu]}
    - call: a
      method: ListTasks
      request: {after: 5}
      answer: {tasks: [{id: 4, status: failed, message: "no"}], unavailable_shards: [gpu]}
    - await: listed
      expect:
        tasks:
          - {task_id: "9"}
          - {task_id: "8"}
          - {task_id: "4", status: failed, message: "no"}
        unavailable_shards: [gpu]

- name: bulk
  title: A bulk call sends filter, action and limit, and returns what it changed
  levels: [client]
  steps:
    - client: {}
    - send: bulk
      with: {action: cancel, filter: {tags: {a: b}}, limit: 5}
      as: done
    - call: a
      method: Bulk
      request: {action: cancel, filter: {tags: {a: b}}, limit: 5, dry_run: false}
      answer: {matched: 7, changed: 5, next_after: 18446744073709551614}
    - await: done
      expect: {matched: 7, changed: 5, next_after: "18446744073709551614"}

- name: schedules
  title: A schedule is sent with all its options, read and removed
  levels: [client]
  steps:
    - client: {}
    - send: put_schedule
      with:
        schedule:
          name: nightly
          cron: 30 2 * * *
          tz: Europe/Berlin
          template: {kind: work, pool: p, payload: 1}
          overlap: queue_on_success
          gap: skip
          fold: both
          catch_up: all
          paused: true
      as: put
    - call: a
      method: AddRecurring
      request:
        name: nightly
        cron: 30 2 * * *
        tz: Europe/Berlin
        template: {kind: work, pool: p, payload: "1", content_type: application/json}
        overlap: queue_on_success
        gap: skip
        fold: both
        catch_up: all
        paused: true
      answer: {}
    - await: put
    - send: get_schedule
      with: {name: nightly}
      as: got
    - call: a
      method: GetRecurring
      request: {name: nightly}
      answer:
        info: {name: nightly, cron: 30 2 * * *, tz: UTC, overlap: skip, gap: run_after}
        spec: {name: nightly, template: {kind: work}}
    - await: got
      expect: {schedule: {name: nightly, cron: 30 2 * * *, overlap: skip, gap: run_after}}
    - send: remove_schedule
      with: {name: nightly}
      as: removed
    - call: a
      method: RemoveRecurring
      answer: {removed: true}
    - await: removed
      expect: {changed: true}

- name: errors-by-reason
  title: Every reason has a type of its own, below that of its family
  levels: [client]
  steps:
    - client: {}
    - for_each:
        - {code: INVALID_ARGUMENT, reason: invalid_field, family: invalid_request}
        - {code: INVALID_ARGUMENT, reason: field_conflict, family: invalid_request}
        - {code: INVALID_ARGUMENT, reason: too_large, family: invalid_request}
        - {code: INVALID_ARGUMENT, reason: cycle, family: invalid_request}
        - {code: INVALID_ARGUMENT, reason: duplicate_key_in_batch, family: invalid_request}
        - {code: INVALID_ARGUMENT, reason: batch_too_large, family: invalid_request}
        - {code: INVALID_ARGUMENT, reason: resource_unknown, family: invalid_request}
        - {code: INVALID_ARGUMENT, reason: resource_exceeds_capacity, family: invalid_request}
        - {code: INVALID_ARGUMENT, reason: cross_shard_dependency, family: invalid_request}
        - {code: INVALID_ARGUMENT, reason: cross_shard_batch, family: invalid_request}
        - {code: INVALID_ARGUMENT, reason: cross_shard_resource, family: invalid_request}
        - {code: INVALID_ARGUMENT, reason: cron_invalid, family: invalid_request}
        - {code: INVALID_ARGUMENT, reason: cron_never_fires, family: invalid_request}
        - {code: INVALID_ARGUMENT, reason: zone_unknown, family: invalid_request}
        - {code: UNAUTHENTICATED, reason: unauthenticated, family: unauthenticated}
        - {code: PERMISSION_DENIED, reason: role_not_allowed, family: permission_denied}
        - {code: PERMISSION_DENIED, reason: pool_not_allowed, family: permission_denied}
        - {code: PERMISSION_DENIED, reason: label_not_allowed, family: permission_denied}
        - {code: PERMISSION_DENIED, reason: tenant_not_allowed, family: permission_denied}
        - {code: FAILED_PRECONDITION, reason: key_in_use, family: conflict}
        - {code: NOT_FOUND, reason: task_unknown, family: not_found}
        - {code: NOT_FOUND, reason: pool_unknown, family: not_found}
        - {code: NOT_FOUND, reason: dependency_unknown, family: not_found}
        - {code: NOT_FOUND, reason: schedule_unknown, family: not_found}
        - {code: NOT_FOUND, reason: resource_not_found, family: not_found}
        - {code: FAILED_PRECONDITION, reason: reservation_conflict, family: conflict}
        - {code: FAILED_PRECONDITION, reason: wrong_shard, family: conflict}
        - {code: FAILED_PRECONDITION, reason: key_ambiguous, family: conflict}
        - {code: FAILED_PRECONDITION, reason: dependency_impossible, family: conflict}
        - {code: FAILED_PRECONDITION, reason: not_terminal, family: conflict}
        - {code: RESOURCE_EXHAUSTED, reason: queue_full, family: exhausted}
        - {code: RESOURCE_EXHAUSTED, reason: shed_none, family: exhausted}
        - {code: RESOURCE_EXHAUSTED, reason: too_many_requests, family: exhausted}
        - {code: RESOURCE_EXHAUSTED, reason: too_many_streams, family: exhausted}
        - {code: RESOURCE_EXHAUSTED, reason: rate_limited, family: exhausted}
        - {code: DEADLINE_EXCEEDED, reason: wait_timeout, family: deadline}
        - {code: DATA_LOSS, reason: watch_too_slow, family: watch_lost}
        - {code: DATA_LOSS, reason: cursor_unknown, family: watch_lost}
        - {code: UNIMPLEMENTED, reason: unsupported, family: unsupported}
        - {code: INTERNAL, reason: ids_exhausted, family: internal}
        - {code: INTERNAL, reason: internal, family: internal}
      steps:
        - send: get
          with: {target: {id: "1"}}
          as: answer
        - call: a
          method: Get
          refuse:
            {code: "{code}", reason: "{reason}", message: the text, details: {field: a.b}}
        - await: answer
          fails:
            type: "{reason}"
            family: "{family}"
            message: {contains: the text}
            details: {field: a.b}

- name: errors-of-unavailable
  title: The reasons of UNAVAILABLE have their types, too
  levels: [client]
  steps:
    - client: {}
    - for_each: [{reason: store_unavailable}, {reason: shard_unavailable}]
      steps:
        - send: retry
          with: {target: {id: "1"}}
          as: answer
        - call: a
          method: Retry
          refuse: {code: UNAVAILABLE, reason: "{reason}"}
        - await: answer
          fails: {type: "{reason}", family: unavailable}

- name: errors-by-code
  title: An error without a reason is of the family of its code
  levels: [client]
  steps:
    - client: {}
    - for_each:
        - {code: INVALID_ARGUMENT, family: invalid_request}
        - {code: OUT_OF_RANGE, family: invalid_request}
        - {code: UNAUTHENTICATED, family: unauthenticated}
        - {code: PERMISSION_DENIED, family: permission_denied}
        - {code: NOT_FOUND, family: not_found}
        - {code: FAILED_PRECONDITION, family: conflict}
        - {code: ALREADY_EXISTS, family: conflict}
        - {code: RESOURCE_EXHAUSTED, family: exhausted}
        - {code: DEADLINE_EXCEEDED, family: deadline}
        - {code: DATA_LOSS, family: watch_lost}
        - {code: UNIMPLEMENTED, family: unsupported}
        - {code: INTERNAL, family: internal}
        - {code: UNKNOWN, family: internal}
      steps:
        - send: get
          with: {target: {id: "1"}}
          as: answer
        - call: a
          method: Get
          refuse: {code: "{code}", message: the text}
        - await: answer
          fails: {type: "{family}", family: "{family}"}

- name: error-of-a-newer-server
  title: A reason that this version does not know is an error of the family of its code
  levels: [client]
  steps:
    - client: {}
    - send: get
      with: {target: {id: "1"}}
      as: answer
    - call: a
      method: Get
      refuse: {code: NOT_FOUND, reason: made_up_later}
    - await: answer
      fails: {type: not_found, family: not_found}

- name: every-option
  title: Each option of a task travels in its own field, and unset options are not sent
  levels: [client]
  regressions: [R23]
  cases:
    - {case: nothing, task: {}, sent: {kind: "", payload: {absent: true}, content_type: {absent: true}}}
    - {case: json-null, task: {payload: null}, sent: {payload: "null", content_type: application/json}}
    - case: text
      task: {payload: "zażółć 🎉"}
      sent: {payload: '"zażółć 🎉"', content_type: application/json}
    - case: bytes
      task: {payload_b64: AAEC}
      sent: {payload: {b64: AAEC}, content_type: application/octet-stream}
    - case: empty-bytes
      task: {payload_b64: ""}
      sent: {payload: {absent: true}, content_type: application/octet-stream}
    - case: own-content-type
      task: {payload_b64: AAEC, content_type: image/png}
      sent: {payload: {b64: AAEC}, content_type: image/png}
    - case: words
      task: {kind: k, pool: p, key: "ключ", tenant: t, priority: critical}
      sent: {kind: k, pool: p, key: "ключ", tenant: t, priority: critical}
    - case: relative-times
      task:
        deadline_in: 1.5
        start_in: 2
        tolerance: 0.25
        duration_hint: 3
        timeout: 4.5
        delay: 5
        expires_in: 6
      sent:
        deadline_in_s: 1.5
        start_in_s: 2.0
        tolerance_s: 0.25
        duration_hint_s: 3.0
        timeout_s: 4.5
        delay_s: 5.0
        expires_in_s: 6.0
    - case: zero-times
      task: {deadline_in: 0, start_in: 0, tolerance: 0, delay: 0, expires_in: 0}
      sent:
        deadline_in_s: {present: true, at_most: 0}
        start_in_s: {present: true, at_most: 0}
        tolerance_s: {present: true, at_most: 0}
        delay_s: {present: true, at_most: 0}
        expires_in_s: {present: true, at_most: 0}
    - case: instants
      task:
        deadline_at: "1900000000123000000"
        start_at: "1900000000456000000"
        not_before: "1900000000789000000"
        on_miss: skip
      sent:
        deadline_unix_ns: 1900000000123000000
        start_unix_ns: 1900000000456000000
        not_before_unix_ns: 1900000000789000000
        on_miss: skip
    - case: retry
      task:
        retry:
          {max_attempts: 5, initial_backoff: 0.5, multiplier: 3, max_backoff: 7, jitter: false}
      sent:
        retry:
          max_attempts: 5
          initial_backoff_s: 0.5
          multiplier: 3.0
          max_backoff_s: 7.0
          jitter: false
    - case: retry-defaults
      task: {retry: {max_attempts: 2}}
      sent:
        retry:
          max_attempts: 2
          initial_backoff_s: {absent: true}
          multiplier: {absent: true}
          max_backoff_s: {absent: true}
          jitter: true
    - case: dependencies
      task: {deps: [{id: "18446744073709551615", cond: on_failure}, {key: a, cond: on_complete}]}
      sent:
        deps:
          - {target: {id: 18446744073709551615}, cond: on_failure}
          - {target: {key: a}, cond: on_complete}
    - case: maps
      task:
        resources: {gpu: 2, api: 1}
        tags: {a: b, "ż": ""}
        labels: {zone: eu}
        trace_context: {traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01}
      sent:
        resources: {gpu: 2, api: 1}
        tags: {a: b, "ż": ""}
        labels: {zone: eu}
        trace_context: {traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01}
  steps:
    - client: {}
    - send: submit
      with: {task: "{task}"}
      as: submitted
    - call: a
      method: SubmitMany
      request: {tasks: ["{sent}"]}
      answer: {outcomes: [{response: {id: 1}}]}
    - await: submitted
      expect: {task_id: "1"}

- name: ids-of-64-bits
  title: An id of 64 bits is the same in both directions
  levels: [client]
  steps:
    - client: {}
    - send: get
      with: {target: {id: "18446744073709551615"}}
      as: answer
    - call: a
      method: Get
      request: {task: {id: 18446744073709551615}}
      answer: {id: 18446744073709551615, status: ready, attempt: 3, priority: low}
    - await: answer
      expect: {task: {task_id: "18446744073709551615", attempt: 3, priority: low}}

- name: closed
  title: A closed client makes no calls
  levels: [client]
  steps:
    - client: {}
    - ask: close_client
    - ask: get
      with: {target: {id: "1"}}
      fails: {type: closed, family: closed}
    - ask: submit
      with: {task: {kind: work}}
      fails: {type: closed, family: closed}

- name: tries-are-numbered
  title: The tries of a call are numbered, so that the server can refuse one that arrives late
  levels: [client]
  rules: [RR-27]
  steps:
    - client: {}
    - send: cancel
      with: {target: {id: "1"}}
      as: cancelled
    - call: a
      method: Cancel
      headers: {cronoq-try: {matches: "^[0-9a-f-]+/1$"}}
      as: first
      refuse: {code: UNAVAILABLE}
    - call: a
      method: Cancel
      headers: {cronoq-try: {matches: "^[0-9a-f-]+/2$"}}
      repeats: first
      answer: {cancelled: true}
    - await: cancelled

- name: token
  title: The token goes with every call
  levels: [client]
  steps:
    - client: {token: secret}
    - send: submit
      with: {task: {kind: work}}
      as: submitted
    - call: a
      method: SubmitMany
      headers: {authorization: Bearer secret}
      answer: {outcomes: [{response: {id: 1}}]}
    - await: submitted
    - send: wait
      with: {target: {id: "1"}}
    - call: a
      method: WaitMany
      headers: {authorization: Bearer secret}
    - send: watch
    - call: a
      method: WatchBatches
      headers: {authorization: Bearer secret}

- name: wait-handover
  title: A stream that a new wait reopens is read to its end before its successor
  levels: [client, performance]
  timed: true
  peers: {a: {knows: [WaitMany_v8]}}
  steps:
    - client: {}
    - {send: wait, with: {target: {id: "1"}}, as: first}
    - {call: a, method: WaitMany, request: {stream_id: {at_least: 1}}, as: old}
    - {send: wait_many, with: {targets: ["2", "3"]}, as: second}
    - {call: a, method: WaitMany}
    - {send: wait_many, with: {targets: ["4", "5"]}, as: third}
    - {call: a, method: WaitMany}
    - {send: wait_many, with: {targets: ["6", "7"]}, as: fourth}
    - {call: a, method: WaitMany}
    - {send: wait, with: {target: {id: "8"}}, as: unrelated}
    - {call: a, method: WaitMany_v8, request: {ids: {unordered: [1, 8]}}, as: new}
    - {wait_error: new, task: 1, code: NOT_FOUND, reason: task_unknown}
    - {write: new, message: {results: [{id: 8, status: succeeded}]}}
    - pause: 0.05
    - {write: old, message: {results: [{id: 1, status: cancelled}]}}
    - end: old
    - {await: first, expect: {result: {status: cancelled}}}
    - {await: unrelated, expect: {result: {status: succeeded}}}

- name: wait-renewal
  title: A stream that is about to time out is replaced once, and read to its end first
  levels: [client, performance]
  timed: true
  peers: {a: {knows: [WaitMany_v8]}}
  steps:
    - client: {}
    - {send: wait, with: {target: {id: "1"}}, as: waiting}
    - {call: a, method: WaitMany, as: first}
    - {write: first, message: {expiring: true}}
    - {call: a, method: WaitMany_v8, request: {ids: [1]}, as: second}
    - {write: first, message: {expiring: true}}
    - end: first
    - {write: second, message: {expiring: true}}
    - {call: a, method: WaitMany_v8, request: {ids: [1]}, as: third}
    - {wait_error: third, task: 1, code: NOT_FOUND, reason: task_unknown}
    - pause: 0.05
    - {write: second, message: {results: [{id: 1, status: cancelled}]}}
    - end: second
    - {await: waiting, expect: {result: {status: cancelled}}}

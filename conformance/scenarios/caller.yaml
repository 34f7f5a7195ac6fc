# The caller's day: wrong values, shared batches, stops, a server that is not there.

- name: bad-task-fails-alone
  title: A task with a wrong value fails alone, and its neighbours get their own results
  levels: [core, client]
  cluster: {}
  steps:
    - worker: {slots: 4}
    - client: {}
    - for_each: [{how: submit_together}, {how: submit_many}]
      steps:
        - ask: "{how}"
          with:
            tasks:
              - {kind: good, payload: 0}
              - {kind: bad, timeout: -1}
              - {kind: good, payload: 2}
              - {kind: bad, deps: [{id: "0"}]}
              - {kind: bad, timeout: 0}
              - {kind: good, payload: 5}
          expect:
            outcomes:
              - {task_id: {present: true}}
              - {family: invalid_request, message: {matches: "(?is).*timeout.*"}}
              - {task_id: {present: true}}
              - {family: invalid_request}
              - {family: invalid_request, message: {matches: "(?is).*timeout.*"}}
              - {task_id: {present: true}}
          as: submitted
        - for_each: [{n: 0}, {n: 2}, {n: 5}]
          steps:
            - ask: result
              with: {target: {id: "{submitted.outcomes.{n}.task_id}"}, timeout: 15}
              expect: {output: "{n}"}
    - ask: list
      with: {filter: {}}
      expect: {tasks: {size: 6, each: {kind: good}}}

- name: bad-wait-fails-alone
  title: A wait for id 0 is refused before it joins a shared stream
  levels: [client]
  steps:
    - client: {}
    - send: wait
      with: {target: {id: "0"}}
      as: bad
    - send: wait
      with: {target: {id: "1"}}
      as: good
    - call: a
      method: WaitMany
      request: {ids: [1]}
    - await: bad
      fails: {family: invalid_request}
    - result_of: c
      result: {status: succeeded}
    - await: good
      expect: {result: {status: succeeded}}

- name: batch-too-large
  title: A batch over the server's message limit fails as too large, not as "try later"
  levels: [client]
  cluster: {}
  steps:
    - client: {}
    - ask: submit_batch
      with: {tasks: [&large {payload_bytes: 3000000}, *large, *large]}
      fails: {type: {one_of: [too_large, batch_too_large]}}

- name: bulk-goes-on
  title: A bulk call without a limit goes on until no task is left
  levels: [client]
  steps:
    - client: {}
    - send: bulk
      with: {action: cancel, filter: {kinds: [work]}}
      as: done
    - call: a
      method: Bulk
      answer: {matched: 1000, changed: 990, next_after: 1000}
    - call: a
      method: Bulk
      request: {action: cancel, filter: {kinds: [work]}, after: 1000}
      answer: {matched: 5, changed: 5}
    - await: done
      expect: {matched: 1005, changed: 995}

- name: full-until-the-deadline
  title: A submit whose pool stays full until its deadline fails as queue_full
  levels: [client]
  cluster: {}
  steps:
    - client: {}
    - ask: submit
      with: {task: {kind: work, pool: blocking}}
    - mark: submitted
    - ask: submit
      with: {task: {kind: work, pool: blocking}, call_deadline: 5}
      fails: {type: queue_full}
    - elapsed: submitted
      at_least: 1

- name: jitter-unset
  title: A retry policy leaves jitter to the pool unless it names it
  levels: [client]
  steps:
    - client: {}
    - for_each:
        - {retry: {max_attempts: 2}, sent: {jitter: true, inherit_jitter: true}}
        - {retry: {max_attempts: 2, jitter: false}, sent: {jitter: false, inherit_jitter: false}}
      steps:
        - send: submit
          with: {task: {kind: work, retry: "{retry}"}}
          as: submitted
        - call: a
          method: SubmitMany
          request: {tasks: [{retry: "{sent}"}]}
          answer: {outcomes: [{response: {id: 1}}]}
        - await: submitted

- name: parents-statuses
  title: A join sees which of its parents failed
  levels: [core, client]
  cluster: {}
  steps:
    - worker: {slots: 2}
      handlers:
        good: {act: echo}
        bad: {act: permanent, message: "no"}
        join: {act: parent_statuses}
    - client: {}
    - ask: submit_batch
      with:
        tasks:
          - {kind: good, key: one, payload: 1}
          - {kind: bad, key: two}
          - kind: join
            key: join
            deps: [{key: one, cond: on_complete}, {key: two, cond: on_complete}]
    - ask: result
      with: {target: {key: join}, timeout: 15}
      expect: {output: [succeeded, failed]}

- name: stop-interrupts
  title: An attempt that a stop ends is reported as interrupted; a handler's own failure is not
  levels: [core]
  rules: [WP-42]
  steps:
    - worker: {slots: 3, drain_timeout: 600}
      handlers: {work: {act: block}, stubborn: {act: block, ignore_stop: true}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}, {lease: 2}, {lease: 3, kind: stubborn}]
    - facts: attempt_started
      count: 3
    - send: stop_worker
    - read: s
      like: {set_slots: {slots: 0}}
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: fail, message: own}}
    - reports: s
      expect: [{fail: {lease: 1, message: own, interrupted: false}}]
    - send: stop_worker
      with: {drain_timeout: 0.05}
    - reports: s
      expect:
        - {fail: {lease: 2, interrupted: true}}
        - {fail: {lease: 3, interrupted: true}}

- name: stop-while-registering
  title: A worker that is stopped while it registers still gives up its slots and closes cleanly
  levels: [core]
  rules: [WP-40, WP-44]
  steps:
    - worker: {}
    - stream: a
    - send: stop_worker
      as: stop
    - pause: 0.1
    - accept: s
    - read: s
      like: {set_slots: {slots: 0}}
    - half_closed: s
    - end: s
    - await: stop

- name: aborted-stays-in-heartbeats
  title: An aborted handler is named in heartbeats until it has ended
  levels: [core]
  rules: [WP-16, WP-23]
  steps:
    - worker: {}
      handlers: {work: {act: block, ignore_stop: true}}
    - stream: a
      accept: {lease_ttl_s: 1.5}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - write: s
      message: {aborts: {aborts: [{lease: 1, reason: timeout}]}}
    - fact: told_to_stop
    - for_each: [{}, {}, {}]
      steps:
        - beat: s
          like: {heartbeats: {leases: [1]}}
    - beat: s
      like: {heartbeats: {leases: [1]}}
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{cancelled: {lease: 1}}]

- name: worker-without-a-server
  title: A worker that cannot connect logs its endpoint once, and again when it has connected
  levels: [resume]
  steps:
    - stop_peer: a
    - worker: {}
    - logged: &endpoint ":{a.port}\\b"
      seconds: 5
    - pause: 0.6
    - logged: *endpoint
      times: 1
    - start_peer: a
    - stream: a
      accept: {}
    - logged: *endpoint
      at_least: 2

- name: client-without-a-server
  title: A client that cannot connect logs its endpoint once, and again when it has connected
  levels: [client]
  cases:
    - case: submit
      fields: {task: {kind: work}}
      method: SubmitMany
      reply: {outcomes: [{response: {id: 1}}]}
    - case: wait
      fields: {target: {id: "1"}}
      method: WaitMany
      reply: {results: [{id: 1, status: succeeded}]}
    - case: watch
      fields: {pools: [default]}
      method: WatchBatches
      reply: {events: [{id: 1, status: succeeded}]}
  steps:
    - stop_peer: a
    - client: {}
    - send: "{case}"
      with: "{fields}"
    - logged: *endpoint
      seconds: 5
    - pause: 0.6
    - logged: *endpoint
      times: 1
    - start_peer: a
    - call: a
      method: "{method}"
      answer: "{reply}"
    - logged: *endpoint
      at_least: 2

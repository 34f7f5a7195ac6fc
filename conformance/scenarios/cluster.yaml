# Real servers: what a scripted one cannot show, and that the two agree.

- name: work
  title: On a real server each outcome of an attempt gives the right task status
  levels: [core, client]
  cluster: {}
  steps:
    - worker: {slots: 4}
      handlers:
        echo: {act: echo}
        fails-once: {act: by_attempt, attempts: [{act: fail, message: once}, {act: echo}]}
        panics-once: {act: by_attempt, attempts: [{act: throw, message: once}, {act: echo}]}
        rejects-once: {act: by_attempt, attempts: [{act: fail, message: x}, {act: echo}]}
        dies: {act: fail, message: "always \0"}
        permanent: {act: permanent, message: never}
        cancels: {act: cancel, message: enough}
        parents: {act: parent_outputs}
        resumes:
          act: by_attempt
          attempts:
            - {act: progress, steps: [{data_b64: aGFsZg==, fraction: 0.5}], then: {act: fail}}
            - {act: complete}
    - client: {}
    - for_each:
        - {kind: echo, wanted: {output: 5}}
        - {kind: fails-once, wanted: {output: 5}}
        - {kind: panics-once, wanted: {output: 5}}
      steps:
        - ask: submit
          with: {task: {kind: "{kind}", payload: 5}}
          as: t
        - ask: result
          with: {target: {id: "{t.task_id}"}, timeout: 15}
          expect: "{wanted}"
    - for_each:
        - {kind: dies, status: dead_lettered, text: "always �"}
        - {kind: permanent, status: failed, text: never}
        - {kind: cancels, status: cancelled, text: ""}
      steps:
        - ask: submit
          with: {task: {kind: "{kind}"}}
          as: t
        - ask: wait
          with: {target: {id: "{t.task_id}"}, timeout: 15}
          expect: {result: {status: "{status}", message: {contains: "{text}"}}}
    - ask: submit_batch
      with:
        tasks:
          - {kind: echo, payload: one, key: first}
          - {kind: parents, key: second, deps: [{key: first}]}
    - ask: result
      with: {target: {key: second}, timeout: 15}
      expect: {output: [one]}
    - ask: submit
      with: {task: {kind: resumes}}
      as: t
    - fact: attempt_started
      like: {kind: resumes, attempt: 2, last_progress: {data_b64: aGFsZg==, fraction: 0.5}}

- name: timeout-and-cancel
  title: A timeout and a client's cancellation stop the handler, and give the right task status
  levels: [core, client]
  rules: [WP-15, WP-16]
  timed: true
  cluster: {}
  steps:
    - worker: {slots: 2}
      handlers: {work: {act: block}}
    - client: {}
    - ask: submit
      with: {task: {kind: work, timeout: 0.3, retry: {max_attempts: 1}}}
      as: slow
    - fact: told_to_stop
      like: {task_id: "{slow.task_id}"}
    - ask: wait
      with: {target: {id: "{slow.task_id}"}, timeout: 15}
      expect: {result: {status: dead_lettered}}
    - ask: submit
      with: {task: {kind: work}}
      as: unwanted
    - fact: attempt_started
      like: {task_id: "{unwanted.task_id}"}
    - ask: cancel
      with: {target: {id: "{unwanted.task_id}"}}
      expect: {changed: true}
    - fact: told_to_stop
      like: {task_id: "{unwanted.task_id}"}
    - fact: attempt_ended
      like: {task_id: "{unwanted.task_id}"}
    - ask: wait
      with: {target: {id: "{unwanted.task_id}"}, timeout: 15}
      expect: {result: {status: cancelled}}

- name: broken-connection
  title: Over a proxy that cuts the connection no attempt is lost and none runs twice
  levels: [resume, client]
  rules: [WP-30, WP-31, WP-33]
  regressions: [R9]
  cluster: {}
  proxies: {way: {to: [r0]}}
  steps:
    - worker: {endpoint: "{way}"}
      handlers: {work: {act: block}}
    - client: {endpoint: "{cluster}"}
    - ask: submit
      with: {task: {kind: work}}
      as: t
    - fact: attempt_started
      like: {task_id: "{t.task_id}", attempt: 1}
    - for_each: [{}, {}, {}]
      steps:
        - fact: connected
        - proxy: way
          cut: true
        - fact: disconnected
    - fact: connected
    - ask: finish_attempt
      with: {task_id: "{t.task_id}", behaviour: {act: complete, output: 3}}
    - ask: result
      with: {target: {id: "{t.task_id}"}, timeout: 15}
      expect: {output: 3}
    - no_fact: attempt_started
    - no_fact: told_to_stop

- name: failover
  title: Waits, watches and workers go on over a failover, behind a balancer that knows no roles
  levels: [resume, client]
  rules: [RR-04, RR-07]
  regressions: [R1, R14]
  cluster: {replicas: 2, store: sqlite}
  proxies: {way: {to: [r0, r1]}}
  seconds: 60
  steps:
    - client: {endpoint: "{way}", deadline: 50}
    - worker: {endpoint: "{way}", slots: 4}
      by: other
      handlers: {quick: {act: echo}}
    - fact: connected
      by: other
    - send: watch
      with: {pools: [default]}
    - watch_is_on: quick
    - ask: submit
      with: {task: {kind: quick, payload: 1, key: before}}
    - ask: submit
      with: {task: {kind: later, payload: 2, key: waiting}}
      as: t
    - fact: event
      like: {key: before, status: succeeded}
    - send: result
      with: {target: {id: "{t.task_id}"}}
      as: waited
    - kill: r0
    - becomes_leader: r1
    - ask: submit
      with: {task: {kind: quick, payload: 3, key: after}}
    - fact: event
      like: {key: after, status: succeeded}
    - ask: submit
      with: {task: {kind: quick, payload: 1, key: before}}
      expect: {duplicate: true}
    - unanswered: waited
    - worker: {endpoint: "{way}", slots: 1}
      by: third
      handlers: {later: {act: echo}}
    - fact: event
      like: {key: waiting, status: succeeded}
    - await: waited
      expect: {output: 2}

- name: standby-closes-connections
  title: Callers see nothing of a standby that closes their connections
  levels: [client]
  regressions: [R14]
  cluster: {replicas: 2, store: sqlite}
  proxies: {way: {to: [r0, r1]}}
  seconds: 60
  steps:
    - client: {endpoint: "{way}", deadline: 50}
    - for_each:
        - {n: 1}
        - {n: 2}
        - {n: 3}
        - {n: 4}
        - {n: 5}
        - {n: 6}
      steps:
        - ask: submit_together
          with: {task: {kind: work, key: "round-{n}"}, count: 20}
          expect: {outcomes: {size: 20, each: {task_id: {present: true}}}}
        - proxy: way
          cut: true
    - ask: list
      with: {filter: {kinds: [work]}}
      expect: {tasks: {size: 120}}

- name: leader-stops
  title: A leader that stops gracefully lets running attempts report, and the next one goes on
  levels: [resume, client]
  rules: [WP-45]
  cluster: {replicas: 2, store: sqlite}
  proxies: {way: {to: [r0, r1]}}
  seconds: 60
  steps:
    - client: {endpoint: "{way}", deadline: 50}
    - worker: {endpoint: "{way}", slots: 4}
      handlers: {work: {act: block}}
    - ask: submit
      with: {task: {kind: work}}
      as: t
    - fact: attempt_started
      like: {task_id: "{t.task_id}"}
    - send: result
      with: {target: {id: "{t.task_id}"}}
      as: waited
    - kill_later: r0
      with: SIGTERM
    - ready: false
    - ask: finish_attempt
      with: {task_id: "{t.task_id}", behaviour: {act: complete, output: 9}}
    - await: waited
      expect: {output: 9}
    - becomes_leader: r1
    - ready: true

- name: attempt-outlives-the-leader
  title: A worker takes its running attempt to the new leader, and it is the task's only one
  levels: [resume, client]
  rules: [WP-30, WP-31]
  cluster: {replicas: 2, store: sqlite}
  proxies: {way: {to: [r0, r1]}}
  seconds: 60
  steps:
    - client: {endpoint: "{way}", deadline: 50}
    - worker: {endpoint: "{way}", slots: 2}
      handlers: {work: {act: block}, quick: {act: echo}}
    - fact: connected
    - ask: submit
      with: {task: {kind: work, key: long, retry: {max_attempts: 1}}}
    - fact: attempt_started
      like: {key: long, attempt: 1}
    # A confirmed report, of which the new leader knows nothing.
    - ask: submit
      with: {task: {kind: quick, key: short}}
    - ask: wait
      with: {target: {key: short}}
    - kill: r0
    - becomes_leader: r1
    - fact: connected
    - ask: get
      with: {target: {key: long}}
      expect: {task: {status: running, attempt: 1}}
      as: found
    - ask: finish_attempt
      with: {task_id: "{found.task.task_id}", behaviour: {act: complete, output: 3}}
    - ask: result
      with: {target: {key: long}}
      expect: {output: 3}
    - no_fact: told_to_stop
    - no_fact: attempt_started
      like: {key: long}

- name: stop-uses-no-attempt
  title: A task with one attempt outlasts the stop of its worker
  levels: [core, client]
  rules: [WP-42]
  cluster: {}
  steps:
    - client: {}
    - worker: {drain_timeout: 0.05}
      handlers: {work: {act: block}}
    - ask: submit
      with: {task: {kind: work, key: long, payload: 4, retry: {max_attempts: 1}}}
    - fact: attempt_started
    - ask: stop_worker
    - worker: {}
      by: other
    - ask: result
      with: {target: {key: long}, timeout: 15}
      expect: {output: 4}

- name: full-pool
  title: A pool that refuses when it is full returns a specific error
  levels: [client]
  cluster: {}
  steps:
    - client: {}
    - ask: submit
      with: {task: {kind: work, pool: tiny}}
    - ask: submit
      with: {task: {kind: work, pool: tiny}, call_deadline: 2}
      fails: {family: {one_of: [exhausted, deadline]}}
    - ask: submit
      with: {task: {kind: work, pool: nowhere}}
      fails: {type: pool_unknown, family: not_found}
    - ask: submit
      with: {task: {kind: work, priority: low, timeout: -1}}
      fails: {family: invalid_request}

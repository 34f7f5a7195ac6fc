# Peers that speak version 3: single messages, no batches, no receipts, no resume.

- name: worker-speaks-in-single-messages
  title: To an old server reports and heartbeats go one by one
  levels: [performance]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  rules: [WP-20, WP-23]
  peers: {a: {old: true}}
  steps:
    - worker: {slots: 3}
      handlers: {work: {act: block}, fail: {act: fail, message: "no"}, nack: {act: reject}}
    - stream: a
      register: {protocol_version: {at_least: 4}}
      accept: {lease_ttl_s: 1.8}
    - fact: connected
    - lease: s
      leases: [{lease: 1}, {lease: 2}]
    - beat: s
      like: {heartbeat: {lease: 1}}
    - beat: s
      like: {heartbeat: {lease: 2}}
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete, output: one}}
    - reports: s
      expect: [{complete: {lease: 1, output: '"one"'}}]
    - lease: s
      leases: [{lease: 3, kind: fail}]
    - reports: s
      expect: [{fail: {lease: 3, message: "no"}}]
    - lease: s
      leases: [{lease: 4, kind: nack}]
    - reports: s
      expect: [{nack: {lease: 4}}]
    - received: s
      never: [{reports: {present: true}}, {heartbeats: {present: true}}]

- name: written-heartbeat-keeps-the-lease
  title: An old server sends no receipts, so a heartbeat that was written keeps the lease
  levels: [core]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  rules: [WP-24]
  peers: {a: {old: true}}
  steps:
    - worker: {}
      handlers: {work: {act: block}}
    - stream: a
      accept: {lease_ttl_s: 1.8}
    - lease: s
      leases: [{lease: 1}]
    - for_each: [{}, {}, {}, {}, {}, {}]
      steps:
        - beat: s
          like: {heartbeat: {lease: 1}}
    - no_fact: told_to_stop

- name: no-resume
  title: When the stream of an old server breaks, handlers are cancelled and nothing is sent again
  levels: [resume]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  rules: [WP-22, WP-32, WP-33]
  peers: {a: {old: true}}
  steps:
    - worker: {slots: 2}
      handlers: {work: {act: block}, quick: {act: complete}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}, {lease: 2, kind: quick}]
    - reports: s
      expect: [{complete: {lease: 2}}]
    - end: s
      code: UNAVAILABLE
    - stream: a
      register: {resume: {absent: true}}
      accept: {}
    - fact: told_to_stop
      like: {task_id: "1001"}
    - lease: s
      leases: [{lease: 3, kind: quick}]
    - reports: s
      expect: [{complete: {lease: 3}}]
    - received: s
      never: [{complete: {lease: 2}}, {complete: {lease: 1}}, {fail: {lease: 1}}]

- name: kind-without-handler
  title: An old server sends any kind; one without a handler is given back, then fails
  levels: [core]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  rules: [WP-13]
  peers: {a: {old: true}}
  steps:
    - worker: {}
      handlers: {known: {act: echo}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1, task_id: 7, kind: other}]
    - reports: s
      expect: [{nack: {lease: 1}}]
    - lease: s
      leases: [{lease: 2, task_id: 7, kind: other}]
    - reports: s
      expect: [{fail: {lease: 2, permanent: true}}]

- name: abort
  title: An old server's single abort stops the handler
  levels: [core]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  rules: [WP-15, WP-16]
  peers: {a: {old: true}}
  steps:
    - worker: {}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - write: s
      message: {abort: {lease: 1, reason: cancelled}}
    - fact: told_to_stop
    - reports: s
      expect: [{cancelled: {lease: 1}}]

- name: drain
  title: A drain from an old server ends once the last report is written
  levels: [core]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  rules: [WP-40, WP-43, WP-44]
  peers: {a: {old: true}}
  steps:
    - worker: {drain_timeout: 15}
      handlers: {work: {act: block}}
    - stream: a
      accept: {lease_ttl_s: 1.8}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - send: stop_worker
      as: stop
    - read: s
      like: {set_slots: {slots: 0}}
    - for_each: [{}, {}, {}]
      steps:
        - beat: s
          like: {heartbeat: {lease: 1}}
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{complete: {lease: 1}}]
    - half_closed: s
    - end: s
    - await: stop

- name: client-submits
  title: On an old server submits fall back to single calls, and batches stay batches
  levels: [client]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  peers: {a: {old: true}}
  steps:
    - client: {}
    - send: submit_together
      with: {task: {kind: work, key: k}, count: 20}
      as: submitted
    - submits: a
      method: Submit
      count: 20
    - await: submitted
      expect: {outcomes: {size: 20, each: {task_id: {present: true}}}}
    - send: submit_batch
      with: {tasks: [{kind: work}, {kind: work}]}
      as: batch
    - call: a
      method: SubmitBatch
      answer: {tasks: [{id: 1}, {id: 2}]}
    - await: batch

- name: client-waits
  title: On an old server waits fall back to single calls
  levels: [client]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  peers: {a: {old: true}}
  steps:
    - client: {}
    - send: result
      with: {target: {id: "5"}}
      as: answer
    - call: a
      method: Wait
      request: {task: {id: 5}}
      answer: {id: 5, status: succeeded, output: '"old"', output_available: true}
    - await: answer
      expect: {output: old}

- name: client-watches
  title: On an old server a watch falls back to single events and is reopened after a break
  levels: [client]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  peers: {a: {old: true}}
  steps:
    - client: {}
    - send: watch
      with: {pools: [default]}
    - call: a
      method: Watch
      request: {pools: [default]}
      as: w
    - write: w
      message: {id: 1, status: succeeded, at_unix_ns: 5000000}
    - fact: event
      like: {task_id: "1", status: succeeded}
    - end: w
      code: UNAVAILABLE
    - call: a
      method: Watch
      request: {pools: [default]}
      as: w
    - write: w
      message: {id: 2, status: failed, at_unix_ns: 5000000}
    - fact: event
      like: {task_id: "2", status: failed}

- name: unsupported
  title: A call that an old server does not know fails as unsupported
  levels: [client]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  peers: {a: {old: true}}
  steps:
    - client: {}
    - for_each: [{name: detail}, {name: retry}, {name: delete}]
      steps:
        - ask: "{name}"
          with: {target: {id: "1"}}
          fails: {type: unsupported, family: unsupported}
    - ask: bulk
      with: {action: cancel, filter: {}}
      fails: {type: unsupported, family: unsupported}

- name: list
  title: A listing of an old server is read page by page
  levels: [client]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  peers: {a: {old: true}}
  steps:
    - client: {}
    - send: list
      with: {filter: {pools: [p]}}
      as: listed
    - call: a
      method: ListTasks
      request: {pools: [p]}
      answer: {tasks: [{id: 1, status: ready}], next_after: 1}
    - call: a
      method: ListTasks
      request: {after: 1}
      answer: {tasks: [{id: 2, status: ready}]}
    - await: listed
      expect: {tasks: [{task_id: "1"}, {task_id: "2"}]}

- name: interrupted-attempt
  title: For servers that predate `interrupted`, an interrupted attempt has the message "worker stopped"
  levels: [core]
  languages: [python, go, typescript, rust]
  because: Only the released SDKs have to support older servers
  rules: [WP-42]
  peers: {a: {old: true}}
  steps:
    - worker: {drain_timeout: 0.05}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - send: stop_worker
    - read: s
      like: {set_slots: {slots: 0}}
    - reports: s
      expect: [{fail: {lease: 1, permanent: false, message: worker stopped}}]

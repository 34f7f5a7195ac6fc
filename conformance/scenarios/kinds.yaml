# Workers declare their typed definitions, and tasks of other programs get the declared options.

- name: declaration-fails
  title: A worker declares in each Register; if that fails it warns once and serves
  levels: [core, resume, kinds]
  rules: [WP-97, WP-98]
  cases:
    - {case: older-server, answer: {protocol_version: 7}, warning: too old.*ship.*broken}
    - {case: refused, answer: {protocol_version: 8, refused_declarations: [{name: broken, reason: resource_unknown, message: no resource absent}]}, warning: broken.*no resource absent}
  steps:
    - worker: {}
      definitions: [first, unknown_resource]
      handlers: {untyped: {act: echo}}
    - set: declarations
      to:
        - name: ship
          description: Ships an order.
          options: {priority: high, timeout_s: 30, retry: {max_attempts: 1, inherit_jitter: true}, resources: {gpu: 2}, tags: {team: shop}, tenant: {absent: true}, kind: {absent: true}}
          payload_schema: {contains: '"date-time"'}
          result_schema: {contains: '"string"'}
        - {name: broken, description: {absent: true}}
    - {stream: a, register: {declarations: "{declarations}", reconnect: {absent: true}}, accept: "{answer}"}
    - fact: connected
    - {end: s, code: UNAVAILABLE}
    - {stream: a, register: {declarations: "{declarations}", reconnect: true}, accept: "{answer}"}
    - {lease: s, leases: [{lease: 1, kind: broken, payload: &shipment '{"id":1,"at":"2030-01-01T00:00:00Z"}'}]}
    - {reports: s, expect: [{complete: {output: '"unknown_resource"'}}]}
    - {logged: "declaring failed.*{warning}", times: 1}

- name: declares-nothing
  title: A worker does not declare another pool's definition, or any if it is told not to
  levels: [core, kinds]
  rules: [WP-97]
  cases:
    - {case: other-pool, options: {}, definition: mail}
    - {case: turned-off, options: {declare_kinds: false}, definition: first}
  steps:
    - worker: "{options}"
      definitions: ["{definition}"]
    - {stream: a, register: {kinds: [ship], declarations: {absent: true}}, accept: {}}
    - {lease: s, leases: [{lease: 1, kind: ship, payload: *shipment}]}
    - {reports: s, expect: [{complete: {lease: 1}}]}
    - logs: {not: {contains: declaring failed}}

- name: beyond-the-message-limit
  title: A worker whose declarations exceed the server's message limit registers without them
  levels: [core, resume, kinds]
  rules: [WP-98]
  steps:
    - worker: {}
      definitions: [large]
    - {stream: a, register: {declarations: [{name: large}]}}
    - {end: s, code: RESOURCE_EXHAUSTED}
    - {stream: a, register: {declarations: {absent: true}, kinds: [large]}, accept: {protocol_version: 8}}
    - {logged: "declaring failed.*message limit.*large", times: 1}

- name: older-server
  title: An older server takes submits and schedules that ask for defaults, and refuses calls for kinds
  levels: [client, kinds]
  rules: [WP-99]
  peers: {a: {knows: [SaveRecurring, SaveRecurring_v8]}}
  steps:
    - client: {}
    - {send: submit, with: {task: {kind: ship}}, as: sent}
    - {call: a, method: SubmitMany, request: {kind_defaults: [true]}, answer: {outcomes: [{response: {id: 1}}]}}
    - {await: sent, expect: {task_id: "1"}}
    - {send: put_schedule, with: {schedule: {name: a, cron: "@daily", template: {kind: ship}}}, as: sent}
    - {call: a, method: SaveRecurring_v8, request: {kind_defaults: true}, refuse: {code: UNIMPLEMENTED}}
    - {call: a, method: SaveRecurring, request: {kind_defaults: {absent: true}}, answer: {}}
    - {await: sent}
    - {send: get_kind, with: {name: ship}, as: sent}
    - {call: a, method: GetKind, refuse: {code: UNIMPLEMENTED}}
    - {await: sent, fails: {family: unsupported}}

- name: defaults
  title: Submits, subtasks, compensations and schedules get the declared options, unless their definition has its own
  levels: [core, client, steps, kinds]
  rules: [WP-97, WP-99]
  cluster: {}
  steps:
    - worker: {slots: 2}
      definitions: [first]
      handlers: {script: {act: payload}}
    - client: {}
    - fact: connected
    - set: declared
      to: {timeout: 30, retry: {max_attempts: 1}, resources: {gpu: 2}, tags: {team: shop}}
    - set: own
      to: {timeout: 60, resources: {size: 0}, tags: {size: 0}}
    - ask: get_kind
      with: {name: ship}
      expect:
        kind: {pool: default, declared: true, description: Ships an order., options: "{declared}", payload_schema: {contains: date-time}, workers: 1, declared_at: {present: true}}
    # Each form of submit, with tasks that ask and tasks that do not in one request.
    - for_each:
        - {command: submit_batch}
        - {command: submit_many}
        - {command: submit_together}
      steps:
        - ask: "{command}"
          with: {tasks: [{definition: second}, {definition: plain}, {kind: ship, timeout: 7, priority: normal, retry: {max_backoff: 9}}]}
          as: sent
        - {ask: detail, with: {target: {id: "{sent.outcomes.0.task_id}"}}, expect: {spec: "{own}", task: {max_attempts: 4}}}
        - {ask: detail, with: {target: {id: "{sent.outcomes.1.task_id}"}}, expect: {spec: "{declared}", task: {priority: high}}}
        - ask: detail
          with: {target: {id: "{sent.outcomes.2.task_id}"}}
          expect: {spec: {timeout: 7, resources: {gpu: 2}, retry: {max_attempts: 1, max_backoff: 9}}, task: {priority: normal}}
    - {ask: result, with: {target: {id: "{sent.outcomes.1.task_id}"}, timeout: 15}, expect: {output: first}}
    # A task with a sequence travels in columns.
    - {ask: submit_many, with: {tasks: [{kind: ship, sequence: s}, {definition: second}]}, as: sent}
    - {ask: detail, with: {target: {id: "{sent.outcomes.0.task_id}"}}, expect: {spec: "{declared}"}}
    - {ask: detail, with: {target: {id: "{sent.outcomes.1.task_id}"}}, expect: {spec: "{own}"}}
    - ask: submit
      with:
        task:
          kind: script
          priority: low
          payload:
            act: script
            calls:
              - {op: subtask, name: a, task: {definition: plain}}
              - {op: subtask, name: b, task: {definition: second}}
              - {op: compensate, name: c, task: {definition: second}}
              - {op: compensate, name: d, task: {definition: plain}}
              - {op: do, does: {act: permanent, message: undo}}
      as: starter
    - {ask: wait, with: {target: {id: "{starter.task_id}"}, timeout: 20}, expect: {result: {status: failed}}}
    - ask: list
      with: {starter: "{starter.task_id}"}
      expect:
        tasks:
          - &asked {priority: low, max_attempts: 1, tags: {team: shop}}
          - &not_asked {priority: low, max_attempts: 4}
          - *asked
          - *not_asked
    # Reading a schedule and putting it back keeps whether it asks.
    - for_each:
        - {name: plain, wanted: {priority: high, max_attempts: 1}}
        - {name: second, wanted: {priority: normal, max_attempts: 4}}
      steps:
        - {ask: put_schedule, with: {schedule: {name: "{name}", cron: "@yearly", template: {definition: "{name}"}}}}
        - {ask: put_schedule_back, with: {name: "{name}"}}
        - {post: "/v1/schedules/{name}/trigger"}
        - {ask: list, with: {filter: {schedule: "{name}"}}, expect: {tasks: ["{wanted}"]}}

- name: other-submitters
  title: HTTP and the command get the declared options, and an old client does not
  levels: [client, kinds]
  languages: [python]
  because: no SDK makes these submits
  seconds: 120
  cluster: {}
  steps:
    - client: {}
    - {ask: declare_kinds, with: {definitions: [first]}}
    - {post: /v1/tasks, body: {kind: ship, key: http}}
    - {command: [submit, ship, --key, command]}
    - {old_client_submits: {kind: ship, key: old}}
    - ask: list
      expect:
        tasks:
          - {key: http, priority: high, max_attempts: 1}
          - {key: command, priority: high, max_attempts: 1}
          - {key: old, priority: normal, max_attempts: 4}

- name: one-name-in-two-pools
  title: A name has a record and a pause in each pool, and a declaration never changes a task's pool
  levels: [core, client, kinds]
  cluster: {}
  steps:
    - client: {}
    - ask: declare_capacity
      with: {new_pools: [{name: mail, max: 3}], new_resources: [{name: smtp, permits: 2}]}
      expect: {pools: [mail], resources: [smtp]}
    - ask: declare_capacity
      with:
        new_pools: [{name: mail, max: 3}]
        new_resources: [{name: smtp, permits: 1}, {name: imap, permits: 1}]
        keep_existing: true
      expect: {resources: [imap], warnings: [{contains: smtp}]}
    - ask: declare_capacity
      with: {new_pools: [], new_resources: [{name: smtp, permits: 1}]}
      expect: {resources: [smtp]}
    - {ask: declare_kinds, with: {definitions: [unknown_resource]}, fails: {message: {contains: absent}}}
    - {ask: declare_kinds, with: {definitions: [first]}, expect: {changed: [ship]}}
    - {ask: declare_kinds, with: {definitions: [plain]}, expect: {changed: {size: 0}}}
    - {ask: pause_kind, with: {pool: mail, name: ship}}
    - worker: {pool: mail}
      definitions: [mail]
    - fact: connected
    - {ask: submit, with: {task: {kind: ship, key: here}}}
    - {ask: submit, with: {task: {kind: ship, pool: mail, key: there, resources: {smtp: 1}, payload: {id: 1, at: "2030-01-01T00:00:00Z"}}}}
    - {ask: detail, with: {target: {key: here}}, expect: {task: {pool: default}, spec: {timeout: 30}}}
    - {ask: detail, with: {target: {key: there}}, expect: {task: {pool: mail, status: ready}, spec: {timeout: 5}}}
    - ask: list_kinds
      expect:
        kinds:
          - {pool: default, name: ship, options: {timeout: 30}, workers: 0, waiting: 1, paused: false}
          - {pool: mail, name: ship, options: {timeout: 5}, workers: 1, waiting: 1, paused: true}
    - {ask: resume_kind, with: {pool: mail, name: ship}}
    - {ask: result, with: {target: {key: there}, timeout: 15}, expect: {output: mail}}
    - {ask: remove_kind, with: {name: ship}, expect: {changed: true}}
    - {ask: get_kind, with: {name: ship}, expect: {kind: {declared: false, warning: {contains: mail}}}}
    - {ask: get_kind, with: {pool: mail, name: ship}, expect: {kind: {declared: true}}}

- name: rolling-deploy
  title: The new declaration holds after a server and an old worker have restarted during a deploy
  levels: [core, resume, client, kinds]
  rules: [WP-97]
  cluster: {store: sqlite}
  steps:
    - client: {}
    - {worker: {}, by: old, definitions: [first]}
    - {fact: connected, by: old}
    - {worker: {}, definitions: [second]}
    - fact: connected
    - {ask: get_kind, with: {name: ship}, expect: &new {kind: {options: {timeout: 60, tags: {size: 0}}}}}
    - kill: r0
    - restart: r0
    - fact: connected
    - {fact: connected, by: old}
    - {ask: get_kind, with: {name: ship}, expect: *new}
    - {ask: stop_worker, by: old}
    - {worker: {}, by: old, definitions: [first]}
    - {fact: connected, by: old}
    - {ask: get_kind, with: {name: ship}, expect: {kind: {options: {timeout: 30}}}}
    - {ask: stop_worker, by: old}
    - {until: get_kind, with: {name: ship}, expect: *new}

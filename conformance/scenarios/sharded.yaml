# What the redirect scenarios show with a scripted server, against real shards: `left` has the pool
# `default`, `right` has `llm`. `{left}` and `{right}` are their addresses, behind which `left0`,
# `left1` … are found in turn. Where "at once" matters, the backoff is too long to be waited for.

- name: to-the-owning-shard
  title: A worker whose pool is another shard's is sent there and goes at once
  levels: [resume, client]
  rules: [RR-02, RR-08, RR-09, RR-20]
  variants: [plain, tls, mtls]
  cluster: {shards: {left: [], right: [llm]}}
  steps:
    - worker: {endpoint: "{left0}", pool: llm, backoff_initial: 600, backoff_max: 600}
    - fact: redirected
      like: {endpoint: "{right.url}", refused: ""}
    - fact: connected
      like: {endpoint: "{right.url}"}
    - client: {endpoint: "{right}"}
    - ask: submit
      with: {task: {kind: work, pool: llm, payload: 7}}
      as: t
      expect: {task_id: {shard: 2}}
    - ask: result
      with: {target: {id: "{t.task_id}"}, timeout: 15}
      expect: {output: 7}

- name: one-address
  title: One address for all shards and replicas is enough, also when a shard's leader is killed
  levels: [resume, client]
  rules: [RR-04, RR-09, RR-18]
  variants: [tls]
  cluster: {shards: {left: [], right: [llm]}, replicas: 2, store: sqlite}
  proxies: {way: {to: [left0, left1, right0, right1]}}
  seconds: 90
  steps:
    - client: {endpoint: "{way}", deadline: 50}
    - worker: {endpoint: "{way}", pool: llm}
      handlers: {held: {act: block}}
    - fact: connected
    - worker: {endpoint: "{way}"}
      by: other
      handlers: {quick: {act: echo}}
    - fact: connected
      by: other
    - ask: submit
      with: {task: {kind: held, pool: llm, payload: 1, key: a}}
      as: t
      expect: {task_id: {shard: 2}}
    - fact: attempt_started
      like: {task_id: "{t.task_id}"}
    - send: result
      with: {target: {id: "{t.task_id}"}}
      as: waited
    - kill: right0
    - ask: submit
      with: {task: {kind: quick, payload: 2, key: b}}
      as: other
      expect: {task_id: {shard: 1}}
    - ask: result
      with: {target: {id: "{other.task_id}"}, timeout: 50}
      expect: {output: 2}
    - becomes_leader: right1
    - fact: connected
    - ask: finish_attempt
      with: {task_id: "{t.task_id}", behaviour: {act: complete, output: 3}}
    - await: waited
      expect: {output: 3}

- name: owner-down
  title: A worker whose shard is down goes back to the configured endpoint until it is there
  levels: [resume]
  rules: [RR-08, RR-16, RR-19]
  cluster: {shards: {left: [], right: [llm]}}
  seconds: 90
  steps:
    - kill: right0
    - worker: {endpoint: "{left0}", pool: llm}
    - facts: redirected
      count: 3
      expect: {each: {endpoint: "{right.url}", refused: ""}}
    - restart: right0
    - fact: connected
      like: {endpoint: "{right.url}"}
    - no_fact: gave_up

- name: way-broken
  title: A session at the owning shard is resumed there, and its attempt goes on
  levels: [resume, client]
  rules: [RR-06, RR-17, WP-30]
  cluster: {shards: {left: [], right: [llm]}}
  steps:
    - worker: {endpoint: "{left0}", pool: llm}
      handlers: {work: {act: block}}
    - fact: connected
      like: {endpoint: "{right.url}"}
    - client: {endpoint: "{left0}"}
    - ask: submit
      with: {task: {kind: work, pool: llm, key: a}}
      as: t
    - fact: attempt_started
      like: {task_id: "{t.task_id}", attempt: 1}
    - proxy: right
      cut: true
    - fact: disconnected
    - fact: connected
      like: {endpoint: "{right.url}"}
    - ask: finish_attempt
      with: {task_id: "{t.task_id}", behaviour: {act: complete, output: 9}}
    - ask: result
      with: {target: {id: "{t.task_id}"}, timeout: 15}
      expect: {output: 9}
    - no_fact: told_to_stop
    - no_fact: attempt_started
    - worker: {endpoint: "{left0}", pool: nowhere}
      by: other
    - fact: gave_up
      like: {code: NOT_FOUND}
      by: other

- name: any-server
  title: Any server answers for all shards, routes an id to its shard, and names a shard that is missing
  levels: [client]
  cluster: {shards: {left: [], right: [llm]}}
  seconds: 90
  steps:
    - client: {endpoint: "{left0}"}
    - ask: submit
      with: {task: {kind: work, key: same}}
      as: own
      expect: {task_id: {shard: 1}}
    - ask: submit
      with: {task: {kind: work, key: same, pool: llm}}
      as: other
      expect: {task_id: {shard: 2}, duplicate: false}
    - ask: get
      with: {target: {id: "{other.task_id}"}}
      expect: {task: {task_id: "{other.task_id}", pool: llm, key: same}}
    - ask: get
      with: {target: {key: same}}
      fails: {type: key_ambiguous, family: conflict}
    - ask: submit
      with: {task: {kind: work, deps: [{id: "{other.task_id}"}]}}
      fails: {type: cross_shard_dependency, family: invalid_request}
    - ask: list
      with: {filter: {keys: [same]}}
      expect: {tasks: {size: 2}, unavailable_shards: []}
    - kill: right0
    - until: list
      with: {filter: {keys: [same]}}
      expect: {tasks: [{task_id: "{own.task_id}"}], unavailable_shards: [right]}
    - ask: get
      with: {target: {id: "{own.task_id}"}}
      expect: {task: {pool: default}}
    - ask: submit
      with: {task: {kind: work, pool: llm, key: new}, call_deadline: 1}
      fails: {family: {one_of: [unavailable, deadline]}}
    - restart: right0
    - until: list
      with: {filter: {keys: [same]}}
      expect: {tasks: {size: 1}, unavailable_shards: []}

- name: refusal
  title: A caller with a certificate learns the shard and its endpoint
  levels: [client]
  variants: [mtls]
  cluster: {shards: {left: [], right: [llm]}}
  steps:
    - client: {endpoint: "{left0}"}
    - ask: submit
      with: {task: {kind: work, pool: llm}}
      fails:
        type: wrong_shard
        family: conflict
        message: {contains: "{right.url}"}
        details: {shard: right, endpoint: "{right.url}"}
    - ask: submit
      with: {task: {kind: work}}
      expect: {task_id: {shard: 1}}
    - ask: list
      with: {filter: {}}
      expect: {tasks: {size: 1}, unavailable_shards: [right]}

- name: disagreement
  title: Shards that send a worker to each other do not hold it in a loop
  levels: [resume]
  rules: [RR-10, RR-16]
  cluster: {shards: {left: [], right: [llm]}, disagree: true}
  steps:
    - worker: {endpoint: "{left0}", pool: llm}
    - for_each: [{}, {}]
      steps:
        - facts: redirected
          count: 3
          expect:
            - {endpoint: "{right.url}", refused: ""}
            - {endpoint: "{left.url}", refused: ""}
            - {endpoint: "{right.url}", refused: ""}
        - fact: redirected
          like: {endpoint: "{left.url}", refused: {not: ""}}
    - no_fact: gave_up
    - no_fact: connected

- name: https-to-http
  title: A shard that is advertised at plain http is not followed from https
  levels: [resume]
  rules: [RR-14, RR-16]
  variants: [tls]
  cluster: {shards: {left: [], right: [llm]}, advertised: {right: "http://127.0.0.1:{port}"}}
  steps:
    - worker: {endpoint: "{left0}", pool: llm, insecure_redirect_http: true}
    - facts: redirected
      count: 2
      expect: {each: {endpoint: "http://{right}", refused: {not: ""}}}
    - no_fact: gave_up
    - no_fact: connected

- name: token-over-http
  title: A token goes to another machine over plain http only if that is allowed
  levels: [resume]
  rules: [RR-15, RR-16]
  cluster: {shards: {left: [], right: [llm]}, advertised: {right: "http://0.0.0.0:{port}"}}
  steps:
    - worker: {endpoint: "{left0}", pool: llm}
    - fact: redirected
      like: {endpoint: "http://0.0.0.0:{right.port}", refused: {not: ""}}
    - no_fact: connected
    - worker: {endpoint: "{left0}", pool: llm, insecure_redirect_http: true}
      by: other
    - fact: redirected
      like: {endpoint: "http://0.0.0.0:{right.port}", refused: ""}
      by: other
    - fact: connected
      by: other

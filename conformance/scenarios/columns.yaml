# Tasks in columns. Peers serve SubmitTasks only with `knows`, so all other scenarios with a
# scripted server show the fallback.

- name: leases-and-reports
  title: Leases come in columns, and successes are sent again one by one to a server without them
  levels: [performance]
  rules: [WP-70, WP-71]
  steps:
    - worker: {slots: 8}
    - stream: a
      register: {columns: true}
      accept: {columns: true}
    - write: s
      message:
        lease_columns:
          shared:
            - &json {kind: one, attempt: 1, pool: default, content_type: application/json}
            - {kind: two, attempt: 3, pool: default, content_type: application/octet-stream, tags: {a: b}}
          shared_indexes: [0, 0, 1, 0]
          leases: [1, 2, 3, 4]
          task_ids: [11, 12, 13, 14]
          payloads: ["1", "2", raw, "4"]
          keys: [k1, "", k3, ""]
    - fact: attempt_started
      like: {task_id: "13", kind: two, attempt: 3, key: k3, tags: {a: b}}
    - fact: attempt_started
      like: {task_id: "12", kind: one, attempt: 1, key: ""}
    - reports: s
      confirm: false
      expect: &four
        - complete: {lease: 1, output: "1", content_type: application/json}
        - complete: {lease: 2, output: "2", content_type: application/json}
        - complete: {lease: 3, output: raw, content_type: application/octet-stream}
        - complete: {lease: 4, output: "4", content_type: application/json}
    - end: s
      code: UNAVAILABLE
    - stream: a
      register: {resume: {leases: {unordered: [1, 2, 3, 4]}}}
      accept: {adopted: [1, 2, 3, 4]}
    - reports: s
      expect: *four
    - write: s
      message: {lease_columns: {shared: [*json], leases: [4, 5, 6], task_ids: [14, 15, 16], payloads: ["4", "5", "6"]}}
    - reports: s
      expect: [{complete: {lease: 5, output: "5"}}, {complete: {lease: 6, output: "6"}}]

- name: task-columns
  title: An entry of a lease column replaces the shared value unless it is empty
  levels: [performance]
  rules: [WP-72]
  steps:
    - worker: {slots: 4}
    - stream: a
      register: {columns: true, task_columns: true}
      accept: {columns: true}
    - write: s
      message:
        lease_columns:
          shared:
            - {<<: *json, priority: low, tags: {shared: "yes"}, trace_context: {traceparent: shared}, deadline_unix_ns: 1900000000000000000}
          leases: [1, 2, 3]
          task_ids: [11, 12, 13]
          payloads: ["1", "2", "3"]
          kinds: [two, "", three]
          priorities: [high, unspecified, critical]
          tags: {counts: [2, 0, 1], names: [a, b, a], values: ["1", "", "3"]}
          trace_contexts: {counts: [0, 0, 1], names: [traceparent], values: [own]}
          deadlines_unix_ns: [1800000000000000000, 0, 0]
    - fact: attempt_started
      like: {task_id: "11", kind: two, priority: high, tags: {a: "1", b: {present: true}, shared: {absent: true}}, trace_context: {traceparent: shared}, deadline: "1800000000000000000"}
    - fact: attempt_started
      like: {task_id: "12", kind: one, priority: low, tags: {shared: "yes", a: {absent: true}}, deadline: "1900000000000000000"}
    - fact: attempt_started
      like: {task_id: "13", kind: three, priority: critical, tags: {a: "3", b: {absent: true}}, trace_context: {traceparent: own}}

- name: submits-and-results
  title: Tasks share templates, and each keeps its own options, outcome and result
  levels: [client, performance]
  rules: [WP-73]
  peers: {a: {knows: [SubmitTasks]}}
  steps:
    - client: {}
    - send: submit_many
      with:
        tasks: &tasks
          - {kind: work, key: "1", payload: 1}
          - {kind: work, key: "2", payload: 2, tags: {a: b}}
          - {kind: work, key: "3", payload: 3}
          - {kind: other, key: "4", payload: 4, priority: high}
          - {kind: work, key: "5", payload: 5, tenant: acme, tags: {a: c, d: ""}}
          - {kind: work, key: "6", payload: 6, resources: {gpu: 2}}
          - {kind: work, key: "7", payload: 7, trace_context: {traceparent: t}}
          - {kind: work, key: "8", payload: 8, delay: 1.5}
          - {kind: work, key: "9", payload: 9, delay: 0}
          - {kind: work, key: "10", payload_b64: AA==, timeout: 3}
      as: sent
    - admit: a
      count: 10
      request: {templates: {size: {at_most: 5}}}
      duplicate: "2"
      refuse_once: {"3": invalid_field}
      tasks:
        - &plain {key: "1", payload: "1", kind: work, content_type: application/json, tenant: "", priority: {absent: true}, tags: {absent: true}, resources: {absent: true}, trace_context: {absent: true}, delay_s: {absent: true}, timeout_s: {absent: true}}
        - {<<: *plain, key: "2", payload: "2", tags: {a: b}}
        - {<<: *plain, key: "4", payload: "4", kind: other, priority: high}
        - {<<: *plain, key: "5", payload: "5", tenant: acme, tags: {a: c, d: {present: true}}}
        - {<<: *plain, key: "6", payload: "6", resources: {gpu: 2}}
        - {<<: *plain, key: "7", payload: "7", trace_context: {traceparent: t}}
        - {<<: *plain, key: "8", payload: "8", delay_s: 1.5}
        - {<<: *plain, key: "9", payload: "9", delay_s: {present: true, at_most: 0}}
        - {<<: *plain, key: "10", payload: {zeros: 1}, content_type: application/octet-stream, timeout_s: 3}
    - await: sent
      expect:
        outcomes: [{task_id: "1", duplicate: false}, {task_id: "2", duplicate: true}, {type: invalid_field}, {task_id: "4"}, {}, {}, {}, {}, {}, {task_id: "10"}]
    - send: wait_many
      with: {targets: ["1", "2", "4"]}
      as: waited
    - call: a
      method: WaitMany
      request: {columns: true}
      answer:
        results: [{id: 2, status: failed, message: broken}]
        succeeded: [{ids: [4, 1], outputs: ["4", "1"], content_type: application/json}]
    - await: waited
      expect:
        results:
          - {task_id: "1", status: succeeded, output_b64: MQ==, content_type: application/json, output_available: true}
          - {task_id: "2", status: failed}
          - {task_id: "4", output_b64: NA==}
    # The server is replaced by an older one.
    - send: submit_many
      with: {tasks: *tasks}
      as: sent
    - call: a
      method: SubmitTasks
      refuse: {code: UNIMPLEMENTED}
    - submits: a
      count: 10
    - await: sent
      expect: {outcomes: {each: {task_id: {present: true}}}}
    - send: submit_many
      with: {tasks: *tasks}
    - submits: a
      count: 10

# Tasks in columns. Peers serve SubmitTasks and SubmitColumns only with `knows`, so all other
# scenarios with a scripted server show the fallback.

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

- name: submits-and-results
  title: Similar tasks share a spec, and each keeps its own outcome and result
  levels: [client, performance]
  peers: {a: {knows: [SubmitColumns]}}
  steps:
    - client: {}
    - send: submit_many
      with:
        tasks: &tasks
          - {kind: work, key: "1", payload: 1}
          - {kind: work, key: "2", payload: 2, tags: {a: b}}
          - {kind: work, key: "3", payload_b64: AA==}
          - {kind: work, key: "4", payload: 4}
          - {kind: work, key: "5", payload: 5}
          - {kind: work, key: "6", payload: 6}
          - {kind: work, key: "7", payload: 7}
          - {kind: work, key: "8", payload: 8}
          - {kind: work, key: "9", payload: 9}
          - {kind: work, key: "10", payload: 10}
      as: sent
    - submit_columns: a
      request: {atomic: false, specs: {size: {at_most: 4}, each: {kind: work, key: "", payload: ""}}}
      duplicate: "2"
      refused: "3"
      tasks:
        - {key: "1", payload: "1", content_type: application/json, tags: {absent: true}}
        - {key: "2", payload: "2", tags: {a: b}}
        - {key: "3", payload: {zeros: 1}, content_type: application/octet-stream}
        - {key: "4", payload: "4", content_type: application/json, tags: {absent: true}}
        - {key: "5", payload: "5"}
        - {key: "6", payload: "6"}
        - {key: "7", payload: "7"}
        - {key: "8", payload: "8"}
        - {key: "9", payload: "9"}
        - {key: "10", payload: "10"}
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
      method: SubmitColumns
      refuse: {code: UNIMPLEMENTED}
    - submits: a
      count: 10
    - await: sent
      expect: {outcomes: {each: {task_id: {present: true}}}}
    - send: submit_many
      with: {tasks: *tasks}
    - submits: a
      count: 10

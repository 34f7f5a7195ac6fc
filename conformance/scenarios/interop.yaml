# Languages with each other and with old peers, on real servers.

- name: submit-here-run-there-read-anywhere
  title: A task submitted here is stored alike, runs in every language, and is read alike in all
  levels: [core, client]
  regressions: [R23]
  cluster: {pools: [run-python, run-go, run-typescript, run-rust]}
  seconds: 120
  steps:
    - cross_language:
        - name: nothing
          task: {}
          sent: {}
          output: {output: null}
        - name: kind and null
          task: {kind: work, payload: null}
          sent: {kind: work, payload: "null", content_type: application/json}
          output: {output: null}
        - name: empty values
          task: {kind: "", payload_b64: "", tags: {}, labels: {}, resources: {}, tenant: ""}
          sent: {content_type: application/octet-stream}
          output: {output_size: 0}
        - name: bytes
          task: {kind: work, payload_b64: AAH+/w==, content_type: application/octet-stream}
          sent:
            kind: work
            payload: {b64: AAH+/w==}
            content_type: application/octet-stream
          output: {output_b64: AAH+/w==}
        - name: unicode
          task:
            kind: "ключ-🎉"
            payload: {a: "zażółć 寿司 🎉"}
            tags: {"ż": "寿司", empty: ""}
          sent:
            kind: "ключ-🎉"
            payload: '{"a":"zażółć 寿司 🎉"}'
            content_type: application/json
            tags: {"ż": "寿司", empty: ""}
          output: {output: {a: "zażółć 寿司 🎉"}}
        - name: values
          task: {kind: work, payload: {a: [1, -2.5, true, null, "x"], b: {c: []}}}
          sent:
            kind: work
            payload: '{"a":[1,-2.5,true,null,"x"],"b":{"c":[]}}'
            content_type: application/json
          output: {output: {a: [1, -2.5, true, null, x], b: {c: []}}}
        - name: every option
          task:
            kind: work
            payload: 7
            priority: critical
            deadline_at: "4000000000123000000"
            not_before: "1500000000123000000"
            timeout: 12.5
            duration_hint: 0.25
            retry:
              {max_attempts: 7, initial_backoff: 0.5, multiplier: 3, max_backoff: 30, jitter: false}
            resources: {gpu: 2}
            tags: {a: b}
            labels: {zone: eu}
            tenant: acme
            trace_context: {traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01}
          sent:
            kind: work
            payload: "7"
            content_type: application/json
            priority: critical
            deadline_unix_ns: 4000000000123000000
            not_before_unix_ns: 1500000000123000000
            timeout_s: 12.5
            duration_hint_s: 0.25
            retry:
              max_attempts: 7
              initial_backoff_s: 0.5
              multiplier: 3.0
              max_backoff_s: 30.0
              jitter: false
            resources: {gpu: 2}
            tags: {a: b}
            labels: {zone: eu}
            tenant: acme
            trace_context: {traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01}
          output: {output: 7}
        - name: zeros
          task: {kind: work, payload: 0, delay: 0, retry: {max_attempts: 0, jitter: false}}
          sent:
            kind: work
            payload: "0"
            content_type: application/json
            delay_s: 0.0
            retry: {jitter: false}
          output: {output: 0}

- name: old-worker
  title: Tasks submitted here run in a worker of version 3, which hears single messages only
  levels: [client]
  regressions: [R23]
  cluster: {}
  steps:
    - old_worker: w
      register: {worker_name: old}
    - client: {}
    - ask: submit_together
      with: {task: {kind: work, payload: {a: 1}, key: k}, count: 12}
      as: submitted
    - for_each: [{n: 0}, {n: 1}, {n: 11}]
      steps:
        - ask: result
          with: {target: {id: "{submitted.outcomes.{n}.task_id}"}, timeout: 15}
          expect: {output: {a: 1}}
    - ask: submit
      with: {task: {kind: fails}}
      as: failing
    - ask: result
      with: {target: {id: "{failing.task_id}"}, timeout: 15}
      fails: {type: task_failed, status: failed, message: "no"}
    - old_worker_received: w
      first: {registered: {protocol_version: 3, session_token: {absent: true}}}
      never:
        - {leases: {present: true}}
        - {aborts: {present: true}}
        - {receipt: {present: true}}
      leases: 13

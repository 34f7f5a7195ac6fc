# What a worker does with leases, and how it reports their outcomes.

- name: registers
  title: The registration carries pool, slots, name, labels, version, SDK and the kinds with a handler
  levels: [core]
  rules: [WP-01]
  steps:
    - worker: {pool: images, slots: 7, name: the-name, labels: {zone: eu, gpu: "yes"}}
      handlers: {b: {act: echo}, a: {act: echo}}
    - stream: a
      register:
        pool: images
        slots: 7
        worker_name: the-name
        labels: {zone: eu, gpu: "yes"}
        protocol_version: {at_least: 4}
        sdk: {matches: "[a-z]+/[0-9]+[.][0-9]+[.][0-9]+.*"}
        kinds: {unordered: [a, b]}
        resume: {absent: true}

- name: registers-for-any-kind
  title: A worker with a default handler names no kinds, which means any
  levels: [core]
  rules: [WP-01]
  steps:
    - worker: {}
      handlers: {a: {act: complete, output: a}}
      default_handler: {act: complete, output: other}
    - stream: a
      register: {kinds: [], slots: 1, worker_name: {not: ""}}
      accept: {}
    - lease: s
      leases: [{lease: 1, kind: a}]
    - reports: s
      expect: [{complete: {lease: 1, output: '"a"'}}]
    - lease: s
      leases: [{lease: 2, kind: z}]
    - reports: s
      expect: [{complete: {lease: 2, output: '"other"'}}]

- name: nothing-before-registered
  title: Nothing is sent before the server's Registered
  levels: [core]
  rules: [WP-01, WP-03]
  steps:
    - worker: {}
    - stream: a
    - pause: 0.3
    - ready: false
    - received: s
      count: {like: {}, is: 1}
    - accept: s
    - fact: connected
    - ready: true

- name: ends-of-an-attempt
  title: Each way in which a handler can end is reported as what it is
  levels: [core]
  rules: [WP-10, WP-17]
  cases:
    - case: complete
      does: {act: complete, output: {a: 1}}
      expected: {complete: {lease: 1, output: '{"a":1}', content_type: application/json}}
    - case: nothing
      does: {act: complete}
      expected: {complete: {lease: 1, output: "null", content_type: application/json}}
    - case: bytes
      does: {act: complete, output_b64: AAECAw==}
      expected:
        complete:
          lease: 1
          output: {b64: AAECAw==}
          content_type: application/octet-stream
    - case: fail
      does: {act: fail, message: not yet}
      expected:
        fail: {lease: 1, message: not yet, permanent: false, retry_after_s: {absent: true}}
    - case: retry-after
      does: {act: fail, message: later, retry_after: 2.5}
      expected: {fail: {lease: 1, message: later, permanent: false, retry_after_s: 2.5}}
    - case: retry-after-zero
      does: {act: fail, message: now, retry_after: 0}
      expected: {fail: {lease: 1, permanent: false, retry_after_s: {present: true, at_most: 0}}}
    - case: permanent
      does: {act: permanent, message: never}
      expected: {fail: {lease: 1, message: never, permanent: true}}
    - case: cancel
      does: {act: cancel, message: enough}
      expected: {cancelled: {lease: 1}}
    - case: reject
      does: {act: reject, message: not here}
      expected: {nack: {lease: 1, reason: not here}}
    - case: throw
      does: {act: throw, message: boom}
      expected: {fail: {lease: 1, message: {contains: boom}, permanent: false}}
  steps:
    - worker: {}
      handlers: {work: "{does}"}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - reports: s
      expect: ["{expected}"]
    - lease: s
      leases: [{lease: 2}]
    - facts: attempt_started
      count: 2

- name: output-size
  title: An output may be as large as the largest message less 64 KiB, and one byte more fails permanently
  levels: [core]
  rules: [WP-02, WP-18]
  regressions: [R19]
  steps:
    - worker: {}
      handlers:
        fits: {act: complete, output_bytes: 134464}
        too-large: {act: complete, output_bytes: 134465}
        huge: {act: complete, output_bytes: 52428800}
    - stream: a
      accept: {max_message_bytes: 200000}
    - lease: s
      leases: [{lease: 1, kind: fits}]
    - reports: s
      expect: [{complete: {lease: 1, output: {size: 134464}}}]
    - lease: s
      leases: [{lease: 2, kind: too-large}]
    - reports: s
      expect:
        - fail:
            lease: 2
            permanent: true
            message: {not: ""}
    - lease: s
      leases: [{lease: 3, kind: huge}]
    - reports: s
      expect: [{fail: {lease: 3, permanent: true, message: {not: ""}}}]

- name: output-not-encodable
  title: An output that cannot be encoded fails permanently
  levels: [core]
  rules: [WP-18]
  steps:
    - worker: {}
      handlers: {work: {act: unencodable}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - reports: s
      expect: [{fail: {lease: 1, permanent: true, message: {not: ""}}}]

- name: messages
  title: Messages for people are UTF-8 without NUL, and not too long
  levels: [core]
  rules: [WP-19]
  cases:
    - {case: unicode, text: "zażółć gęślą jaźń, 寿司, 🎉", expected: "zażółć gęślą jaźń, 寿司, 🎉"}
    - {case: nul, text: "a\0b", expected: "a�b"}
    - {case: newline, text: "a\nb\tc", expected: "a\nb\tc"}
  steps:
    - worker: {}
      handlers:
        fail: {act: fail, message: "{text}"}
        permanent: {act: permanent, message: "{text}"}
        reject: {act: reject, message: "{text}"}
        throw: {act: throw, message: "{text}"}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1, kind: fail}]
    - reports: s
      expect: [{fail: {lease: 1, message: "{expected}"}}]
    - lease: s
      leases: [{lease: 2, kind: permanent}]
    - reports: s
      expect: [{fail: {lease: 2, message: "{expected}"}}]
    - lease: s
      leases: [{lease: 3, kind: reject}]
    - reports: s
      expect: [{nack: {lease: 3, reason: "{expected}"}}]
    - lease: s
      leases: [{lease: 4, kind: throw}]
    - reports: s
      expect: [{fail: {lease: 4, message: {contains: "{expected}"}}}]

- name: long-message
  title: A message of a megabyte is cut at 32 KiB, and marked as cut
  levels: [core]
  rules: [WP-19]
  steps:
    - long_text: text
      size: 1000000
    - worker: {}
      handlers: {work: {act: fail, message: "{text}"}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - reports: s
      expect:
        - fail: {lease: 1, message: {utf8_size: {at_least: 30000, at_most: 32768}, not: {matches: "x*"}}}

- name: payloads
  title: A payload comes to the handler as it was sent
  levels: [core]
  cases:
    - {case: nothing, lease: {payload: "", content_type: ""}, output: "null"}
    - case: zero-bytes
      lease: {payload: "", content_type: application/octet-stream}
      output: ""
    - case: some-bytes
      lease: {payload: {b64: /wAB/g==}, content_type: application/octet-stream}
      output: {b64: /wAB/g==}
    - case: json-without-content-type
      lease: {payload: '{"a":[1,2]}', content_type: ""}
      output: '{"a":[1,2]}'
    - case: json-null
      lease: {payload: "null", content_type: application/json}
      output: "null"
    - case: unicode
      lease: {payload: '"zażółć 🎉"', content_type: application/json}
      output: '"zażółć 🎉"'
    - case: content-type-with-parameter
      lease: {payload: "[1]", content_type: application/json; charset=utf-8}
      output: "[1]"
  steps:
    - worker: {}
    - stream: a
      accept: {}
    - lease_of: s
      lease: "{lease}"
    - reports: s
      expect: [{complete: {lease: 1, output: "{output}"}}]

- name: poison-payloads
  title: A payload that cannot be decoded fails its attempt permanently, and the worker lives on
  levels: [core]
  rules: [WP-14]
  cases:
    - {case: unknown-content-type, payload: x, content_type: application/x-unknown}
    - {case: truncated, payload: '{"a":', content_type: application/json}
    - {case: not-utf8, payload: {b64: Iv8i}, content_type: application/json}
    - case: unknown-transform
      payload: '"x"'
      content_type: application/json;transform=secret
  steps:
    - worker: {}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1, payload: "{payload}", content_type: "{content_type}"}]
    - reports: s
      expect: [{fail: {lease: 1, permanent: true, message: {not: ""}}}]
    - no_fact: attempt_started
    - lease: s
      leases: [{lease: 2}]
    - reports: s
      expect: [{complete: {lease: 2}}]

- name: large-payloads
  title: Payloads of 3.9 MiB arrive, also 64 of them at once
  levels: [performance]
  seconds: 60
  steps:
    - worker: {slots: 64}
      default_handler: {act: complete, output: 1}
    - stream: a
      accept: {}
    - large_leases: s
      count: 64
      size: 4089446
    - facts: attempt_started
      count: 64
      expect: {each: {payload_size: 4089446}}
    - count_reports: s
      count: 64
      like: {complete: {output: "1"}}

- name: attempt
  title: A handler receives every field of the lease
  levels: [core]
  steps:
    - worker: {}
    - stream: a
      accept: {}
    - lease: s
      leases:
        - lease: 18446744073709551615
          task_id: 18446744073709551614
          attempt: 3
          key: the-key
          pool: images
          priority: high
          tags: {a: b, "ż": "🎉"}
          timeout_s: 12.5
          deadline_unix_ns: 1900000000123000000
          trace_context: {traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01}
          last_progress: {data: half, fraction: 0.5}
          parents: [11, 18446744073709551613]
    - fact: attempt_started
      like:
        task_id: "18446744073709551614"
        attempt: 3
        kind: work
        key: the-key
        pool: images
        priority: high
        tags: {a: b, "ż": "🎉"}
        timeout: 12.5
        deadline: "1900000000123000000"
        trace_context: {traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01}
        last_progress: {data_b64: aGFsZg==, fraction: 0.5}
        parents: ["11", "18446744073709551613"]
    - reports: s
      expect: [{complete: {lease: 18446744073709551615}}]

- name: abort
  title: An abort cancels the handler; when it has ended, Cancelled is reported
  levels: [core]
  rules: [WP-15, WP-16]
  cases:
    - {case: cancelled-by-a-client, reason: cancelled}
    - {case: timeout, reason: attempt timed out}
  steps:
    - worker: {}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - write: s
      message: {aborts: {aborts: [{lease: 1, reason: "{reason}"}]}}
    - fact: told_to_stop
      like: {task_id: "1001", attempt: 1, reason: {contains: "{reason}"}}
    - fact: attempt_ended
    - reports: s
      expect: [{cancelled: {lease: 1}}]
    - received: s
      count: {like: {reports: {present: true}}, is: 1}

- name: handler-ignores-the-abort
  title: A handler that does not stop keeps its slot; then Cancelled is reported, whatever its outcome
  levels: [core]
  rules: [WP-11, WP-16, WP-23]
  steps:
    - worker: {}
      handlers: {work: {act: block, ignore_stop: true}}
    - stream: a
      accept: {lease_ttl_s: 1.8}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - write: s
      message: {aborts: {aborts: [{lease: 1, reason: cancelled}]}}
    - fact: told_to_stop
      like: {task_id: "1001"}
    - lease: s
      leases: [{lease: 2}]
    - beat: s
      like: {heartbeats: {leases: {unordered: [1, 2]}}}
    - no_fact: attempt_started
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete, output: done after all}}
    - reports: s
      expect: [{cancelled: {lease: 1}}]
    - fact: attempt_started
      like: {task_id: "1002"}
    - most_running: 1

- name: slots-never-exceeded
  title: However many leases come, no more handlers run than there are slots
  levels: [core]
  rules: [WP-11]
  steps:
    - worker: {slots: 3}
      handlers: {work: {act: block}}
    - stream: a
      accept: {lease_ttl_s: 1.8}
    - lease: s
      leases: [{lease: 1}, {lease: 2}, {lease: 3}, {lease: 4}, {lease: 5}]
    - facts: attempt_started
      count: 3
    - beat: s
      like: {heartbeats: {leases: {unordered: [1, 2, 3, 4, 5]}, last_lease: 5}}
    - no_fact: attempt_started
    - for_each: [{n: 1}, {n: 2}, {n: 3}, {n: 4}, {n: 5}]
      steps:
        - ask: finish_attempt
          with: {task_id: "100{n}", behaviour: {act: complete}}
        - reports: s
          expect: [{complete: {lease: "{n}"}}]
    - most_running: 3

- name: granted-fewer-slots
  title: A worker that is granted fewer slots than it asked for works with those
  levels: [core]
  rules: [WP-02]
  steps:
    - worker: {slots: 8}
      handlers: {work: {act: block}}
    - stream: a
      register: {slots: 8}
      accept: {slots: 1}
    - fact: connected
    - ready: true
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{complete: {lease: 1}}]

- name: kind-without-handler
  title: A kind without a handler is given back; the second time the task fails permanently
  levels: [core]
  rules: [WP-13]
  steps:
    - worker: {}
      handlers: {known: {act: echo}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1, task_id: 7, kind: other}]
    - reports: s
      expect: [{nack: {lease: 1, reason: {contains: other}}}]
    - lease: s
      leases: [{lease: 2, task_id: 8, kind: other}]
    - reports: s
      expect: [{nack: {lease: 2}}]
    - lease: s
      leases: [{lease: 3, task_id: 7, kind: other}]
    - reports: s
      expect: [{fail: {lease: 3, permanent: true, message: {contains: other}}}]

- name: reports-together
  title: Reports go out together, at most 500 in a message, numbered from 1 by one
  levels: [performance]
  rules: [WP-20, WP-21]
  steps:
    - worker: {slots: 1200}
      handlers: {work: {act: complete}}
    - stream: a
      accept: {}
    - many_leases: s
      count: 1200
    - count_reports: s
      count: 1200
      like: {complete: {output: "null"}}
      most: {at_least: 2, at_most: 500}

- name: reports-gather-for-a-slow-server
  title: While four Reports messages lack a receipt, further ends share one message, which is not held for long
  levels: [performance]
  rules: [WP-27]
  steps:
    - worker: {slots: 8}
      handlers: {work: {act: complete}}
    - stream: a
      accept: {}
    - for_each: [{n: 1}, {n: 2}, {n: 3}, {n: 4}]
      steps:
        - lease: s
          leases: [{lease: "{n}"}]
        - reports: s
          confirm: false
          expect: [{complete: {lease: "{n}"}}]
    - mark: full
    - lease: s
      leases: [{lease: 5}]
    - facts: attempt_ended
      count: 5
    - lease: s
      leases: [{lease: 6}]
    - reports: s
      numbers: [5]
      expect: [{complete: {lease: 5}}, {complete: {lease: 6}}]
    - elapsed: full
      at_least: 0.2
      at_most: 2

- name: reports-within-the-largest-message
  title: No Reports message is larger than the largest message
  levels: [performance]
  rules: [WP-20]
  steps:
    - worker: {slots: 40}
      handlers: {work: {act: complete, output_bytes: 100000}}
    - stream: a
      accept: {max_message_bytes: 300000}
    - many_leases: s
      count: 40
    - count_reports: s
      count: 40
      like: {complete: {output: {size: 100000}}}
      messages: {at_least: 20}
      largest: {at_most: 300000}

- name: heartbeats
  title: Every third of the TTL one message names all leases; an idle worker sends one empty message, then none
  levels: [core]
  rules: [WP-02, WP-23]
  steps:
    - worker: {slots: 2}
      handlers: {work: {act: block}}
    - stream: a
      accept: {lease_ttl_s: 1.2}
    - lease: s
      leases: [{lease: 1}, {lease: 2}]
    - facts: attempt_started
      count: 2
    - beat: s
      like: {heartbeats: {leases: {unordered: [1, 2]}, last_lease: 2, number: 1}}
    - mark: first
    - beat: s
      like: {heartbeats: {leases: {unordered: [1, 2]}, number: 2}}
    - elapsed: first
      at_least: 0.25
      at_most: 2
    - beat: s
      like: {heartbeats: {leases: {unordered: [1, 2]}, number: 3}}
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - ask: finish_attempt
      with: {task_id: "1002", behaviour: {act: complete}}
    - reports: s
      expect: [{complete: {lease: 1}}, {complete: {lease: 2}}]
    - beat: s
      like: {heartbeats: {leases: [], last_lease: 2}}
    - pause: 1.2
    - received: s
      count: {like: {heartbeats: {number: {present: true}, leases: []}}, is: 1}

- name: lease-with-a-ttl-of-its-own
  title: A lease that names a TTL of its own is named as often as that needs
  levels: [core]
  rules: [WP-23, WP-24]
  steps:
    - worker: {}
      handlers: {work: {act: block}}
    - stream: a
      accept: {lease_ttl_s: 600}
    - lease: s
      leases: [{lease: 1, lease_ttl_s: 1.8}]
    - fact: attempt_started
    - for_each: [{}, {}, {}, {}, {}]
      steps:
        - beat: s
          like: {heartbeats: {leases: [1]}}
    - no_fact: told_to_stop

- name: heartbeats-while-computing
  title: Heartbeats go on while a handler computes for three times its TTL
  levels: [core]
  rules: [WP-23, WP-26]
  regressions: [R11]
  steps:
    - worker: {}
      handlers: {work: {act: busy, seconds: 6}}
    - stream: a
      accept: {lease_ttl_s: 2}
    - lease: s
      leases: [{lease: 1}]
    - reports: s
      expect: [{complete: {lease: 1}}]
    - no_fact: told_to_stop
    - received: s
      count: {like: {heartbeats: {leases: [1]}}, is: {at_least: 5}}

- name: heartbeats-while-the-loop-is-blocked
  title: Heartbeats go on while a handler blocks the event loop
  levels: [core]
  rules: [WP-26]
  languages: [python, go, rust]
  because: Node has one thread for handlers and connection; its guide says so and offers threads
  steps:
    - worker: {}
      handlers: {work: {act: busy, seconds: 6, on_loop: true}}
    - stream: a
      accept: {lease_ttl_s: 2}
    - lease: s
      leases: [{lease: 1}]
    - reports: s
      expect: [{complete: {lease: 1}}]
    - no_fact: told_to_stop
    - received: s
      count: {like: {heartbeats: {leases: [1]}}, is: {at_least: 5}}

- name: permanent-after-the-lease-ran-out
  title: After its lease has expired, a handler's failure is retryable and its success counts
  levels: [core]
  rules: [WP-24]
  timed: true
  cases:
    - case: permanent
      then: {act: permanent, message: never}
      expected: {fail: {lease: 1, permanent: false}}
    - case: fail
      then: {act: fail, message: "no"}
      expected: {fail: {lease: 1, permanent: false}}
    - {case: complete, then: {act: complete, output: "yes"}, expected: {complete: {lease: 1}}}
  steps:
    - worker: {}
      handlers: {work: {act: block, ignore_stop: true}}
    - stream: a
      accept: {lease_ttl_s: 1.8, confirm_heartbeats: false}
    - lease: s
      leases: [{lease: 1}]
    - fact: told_to_stop
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: "{then}"}
    - reports: s
      expect: ["{expected}"]

- name: progress
  title: The latest progress goes out with a heartbeat before the report
  levels: [core]
  rules: [WP-25]
  steps:
    - worker: {}
      handlers:
        work:
          act: progress
          steps:
            - {data_b64: Zmlyc3Q=, fraction: 0.1}
            - {data_b64: bGFzdA==, fraction: 0.9}
          then: {act: fail, message: "no"}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - reports: s
      expect: [{fail: {lease: 1}}]
    - received: s
      order:
        - heartbeats: {progress: [{lease: 1, progress: {data: last, fraction: 0.9}}]}
        - reports: {reports: [{fail: {lease: 1}}]}

- name: progress-while-running
  title: Progress goes out within a second, long before the next heartbeat
  levels: [core]
  rules: [WP-25]
  steps:
    - worker: {}
      handlers:
        work:
          act: progress
          steps: [{data_b64: aGFsZg==}]
          then: {act: block}
    - stream: a
      accept: {lease_ttl_s: 600}
    - lease: s
      leases: [{lease: 1}]
    - mark: leased
    - beat: s
      like:
        heartbeats:
          leases: [1]
          progress: [{lease: 1, progress: {data: half, fraction: {absent: true}}}]
    - elapsed: leased
      at_most: 5

- name: parents-outputs
  title: A handler reads the outputs of its parents
  levels: [core]
  steps:
    - worker: {token: secret}
      handlers: {work: {act: parent_outputs}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1, parents: [11, 12]}]
    - call: a
      method: GetOutput
      request: {lease: 1, task_id: 11}
      headers: {authorization: Bearer secret}
      answer: {output: '{"a":1}', content_type: application/json, status: succeeded}
    - call: a
      method: GetOutput
      request: {lease: 1, task_id: 12}
      answer: {output: '"two"', content_type: application/json, status: succeeded}
    - reports: s
      expect: [{complete: {lease: 1, output: '[{"a":1},"two"]'}}]

- name: shutdown-notice
  title: After a Shutdown running handlers go on and report, and the worker is not ready
  levels: [resume]
  rules: [WP-03, WP-45]
  steps:
    - worker: {}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - ready: true
    - write: s
      message: {shutdown: {reason: maintenance}}
    - ready: false
    - no_fact: told_to_stop
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{complete: {lease: 1}}]
    - end: s
    - stream: a
      accept: {}
    - ready: true

# How a worker stops.

- name: waits
  title: A stopping worker takes nothing new, waits for what runs, has it confirmed, and closes cleanly
  levels: [core]
  rules: [WP-03, WP-40, WP-41, WP-42, WP-44]
  steps:
    - worker: {slots: 2, drain_timeout: 15}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - send: stop_worker
      as: stop
    - read: s
      like: {set_slots: {slots: 0}}
    - ready: false
    - lease: s
      leases: [{lease: 2}]
    - reports: s
      expect: [{nack: {lease: 2}}]
    - unanswered: stop
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{complete: {lease: 1}}]
    - half_closed: s
    - end: s
    - await: stop
    - no_fact: told_to_stop
    - no_fact: attempt_started

- name: waits-for-the-receipt
  title: The stream is not ended before the last report has its receipt
  levels: [core]
  rules: [WP-43, WP-44]
  steps:
    - worker: {drain_timeout: 15}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - send: stop_worker
      as: stop
    - read: s
      like: {set_slots: {slots: 0}}
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{complete: {lease: 1}}]
      confirm: false
    - pause: 0.3
    - unanswered: stop
    - write: s
      message: {receipt: {reports: 1}}
    - half_closed: s
    - end: s
    - await: stop

- name: waiting-lease-is-given-back
  title: A lease that waits for a slot when the worker stops is given back
  levels: [core]
  rules: [WP-41]
  steps:
    - worker: {drain_timeout: 15}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}, {lease: 2}]
    - fact: attempt_started
    - send: stop_worker
      as: stop
    - read: s
      like: {set_slots: {slots: 0}}
    - reports: s
      expect: [{nack: {lease: 2}}]
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{complete: {lease: 1}}]
    - half_closed: s
    - end: s
    - await: stop

- name: times-out
  title: What still runs after the drain timeout is cancelled and fails as interrupted
  levels: [core]
  rules: [WP-42]
  steps:
    - worker: {drain_timeout: 0.3}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - send: stop_worker
      as: stop
    - read: s
      like: {set_slots: {slots: 0}}
    - fact: told_to_stop
      like: {task_id: "1001"}
    - reports: s
      expect: [{fail: {lease: 1, permanent: false, interrupted: true}}]
    - half_closed: s
    - end: s
    - await: stop

- name: handler-ignores-the-stop
  title: A handler that ignores the end of the drain is reported after a short grace
  levels: [core]
  rules: [WP-42]
  steps:
    - worker: {drain_timeout: 0.2}
      handlers: {work: {act: block, ignore_stop: true}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - send: stop_worker
      as: stop
    - read: s
      like: {set_slots: {slots: 0}}
    - fact: told_to_stop
      like: {task_id: "1001"}
    - reports: s
      expect: [{fail: {lease: 1, permanent: false, interrupted: true}}]
    - no_fact: attempt_ended
    - half_closed: s
    - end: s
    - await: stop

- name: twice-is-once
  title: Stopping twice is stopping once, and the shorter time counts
  levels: [core]
  rules: [WP-40]
  steps:
    - worker: {drain_timeout: 600}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - send: stop_worker
      as: first
    - read: s
      like: {set_slots: {slots: 0}}
    - unanswered: first
    - send: stop_worker
      with: {drain_timeout: 0.2}
      as: second
    - fact: told_to_stop
    - reports: s
      expect: [{fail: {lease: 1, interrupted: true}}]
    - half_closed: s
    - received: s
      count: {like: {set_slots: {present: true}}, is: 1}
    - end: s
    - await: first
    - await: second

- name: sigterm
  title: On SIGTERM the worker drains, reports, and the process ends with code 0
  levels: [core]
  rules: [WP-40, WP-42, WP-44]
  steps:
    - worker: {drain_timeout: 15}
      until_signal: true
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - signal: SIGTERM
    - read: s
      like: {set_slots: {slots: 0}}
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{complete: {lease: 1}}]
    - half_closed: s
    - end: s
    - fact: stopped
    - ended: 0

- name: second-sigterm
  title: A second SIGTERM ends the drain
  levels: [core]
  rules: [WP-40, WP-42]
  steps:
    - worker: {drain_timeout: 600}
      until_signal: true
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - signal: SIGTERM
    - read: s
      like: {set_slots: {slots: 0}}
    - signal: SIGTERM
    - reports: s
      expect: [{fail: {lease: 1, interrupted: true}}]
    - half_closed: s
    - end: s
    - ended: 0

- name: heartbeats-go-on
  title: Heartbeats go on during a drain, until the last report
  levels: [core]
  rules: [WP-43]
  regressions: [R10]
  steps:
    - worker: {drain_timeout: 30}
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
    - for_each: [{}, {}, {}, {}, {}]
      steps:
        - beat: s
          like: {heartbeats: {leases: [1]}}
    - no_fact: told_to_stop
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{complete: {lease: 1}}]
    - half_closed: s
    - end: s
    - await: stop

- name: reopens-to-deliver
  title: A stream that breaks during a drain is opened again, gets SetSlots(0) again, and delivers
  levels: [resume]
  rules: [RR-23, WP-40, WP-43]
  regressions: [R9]
  steps:
    - worker: {slots: 2, drain_timeout: 15}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - send: stop_worker
      as: stop
    - read: s
      like: {set_slots: {slots: 0}}
    - end: s
      code: UNAVAILABLE
    - stream: a
      register: {slots: 0, max_slots: 2, resume: {leases: [1]}}
      accept: {adopted: [1]}
    - read: s
      like: {set_slots: {slots: 0}}
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{complete: {lease: 1}}]
    - half_closed: s
    - end: s
    - await: stop

- name: reopens-for-a-receipt
  title: A report without receipt is delivered again over a new stream during a drain
  levels: [resume]
  rules: [RR-23, WP-33, WP-43]
  steps:
    - worker: {drain_timeout: 15}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - reports: s
      expect: [{complete: {lease: 1}}]
      confirm: false
    - send: stop_worker
      as: stop
    - read: s
      like: {set_slots: {slots: 0}}
    - end: s
      code: UNAVAILABLE
    - stream: a
      register: {resume: {leases: [1]}}
      accept: {adopted: [1]}
    - reports_and_slots: s
      expect: [{complete: {lease: 1}}]
    - half_closed: s
    - end: s
    - await: stop

- name: stop-ends-the-delay
  title: A stop ends the delay before the next connection, so that an owed report is delivered
  levels: [resume]
  rules: [RR-23]
  languages: [python, go, typescript, rust]
  because: The rule only recommends this.
  steps:
    - worker: {backoff_initial: 86400, backoff_max: 86400, drain_timeout: 15}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - reports: s
      expect: [{complete: {lease: 1}}]
      confirm: false
    - end: s
      code: UNAVAILABLE
    - fact: disconnected
    - send: stop_worker
      as: stop
    - stream: a
      accept: {adopted: [1]}
    - reports_and_slots: s
      expect: [{complete: {lease: 1}}]
    - half_closed: s
    - end: s
    - await: stop

- name: drain-limits-the-backoff
  title: The end of a drain limits the backoff
  levels: [resume]
  rules: [RR-23]
  languages: [python, go, typescript, rust]
  because: The rule only recommends this limit.
  steps:
    - worker: {backoff_initial: 0.005, backoff_max: 3600, drain_timeout: 10}
    - stream: a
      accept: {lease_ttl_s: 86400}
    - lease: s
      leases: [{lease: 1, lease_ttl_s: 0.3}]
    - reports: s
      expect: [{}]
      confirm: false
    - end: s
      code: UNAVAILABLE
    # These double the bound to an hour, while the lease's TTL keeps the delays short.
    - refuse: a
      times: 20
      code: UNAVAILABLE
    - stream: a
      accept: {adopted: [1], lease_ttl_s: 86400}
    - reports: s
      expect: [{}]
      confirm: false
    - send: stop_worker
      as: stop
    - read: s
      like: {set_slots: {slots: 0}}
    - end: s
      code: UNAVAILABLE
    - stream: a
      accept: {adopted: [1]}
    - reports_and_slots: s
      expect: [{}]
    - half_closed: s
    - end: s
    - await: stop

- name: owes-nothing
  title: A stopping worker that owes nothing does not connect again after a Shutdown
  levels: [resume]
  rules: [RR-23]
  steps:
    - worker: {backoff_initial: 600, backoff_max: 600, drain_timeout: 15}
    - stream: a
      accept: {}
    - fact: connected
    - write: s
      message: {shutdown: {reason: restart}}
    - end: s
    - fact: disconnected
    - ask: stop_worker
    - streams: a
      total: 1

- name: goodbye-after-a-break
  title: A worker that stops while its stream is broken closes its session on a new one
  levels: [resume]
  rules: [WP-46]
  languages: [python, go, typescript, rust]
  because: The rule only recommends this.
  steps:
    - worker: {backoff_initial: 86400, backoff_max: 86400, drain_timeout: 15}
    - stream: a
      accept: {}
    - fact: connected
    - end: s
      code: UNAVAILABLE
    - fact: disconnected
    - send: stop_worker
      as: stop
    - stream: a
      register: {slots: 0, resume: {number: 2}}
    - half_closed: s
    - end: s
    - await: stop
    - streams: a
      total: 2

- name: goodbye-without-an-answer
  title: So does a worker whose registration was never answered, since leases may have followed it
  levels: [resume]
  rules: [WP-46]
  languages: [python, go, typescript, rust]
  because: The rule only recommends this.
  steps:
    - worker: {backoff_initial: 86400, backoff_max: 86400, drain_timeout: 15}
    - stream: a
    - end: s
      code: UNAVAILABLE
    - pause: 0.3
    - send: stop_worker
      as: stop
    - stream: a
      register: {slots: 0, proposal: {number: 2}}
    - half_closed: s
    - end: s
    - await: stop

- name: goodbye-names-the-unconfirmed
  title: If the server does not end the stream, the goodbye names the leases without a receipt
  levels: [resume]
  rules: [WP-44, WP-46]
  languages: [python, go, typescript, rust]
  because: The rule only recommends this.
  steps:
    - worker: {drain_timeout: 0.1}
    - stream: a
      accept: {protocol_version: 8, sequences: true}
    - lease: s
      leases: [{lease: 1}]
    - reports: s
      expect: [{complete: {lease: 1}}]
      confirm: false
    - send: stop_worker
      as: stop
    - stream: a
      register: {slots: 0, resume: {leases: [1]}}
    - half_closed: s
    - end: s
    - await: stop

- name: goodbye-leaves-out-the-unstarted
  title: It leaves out a lease that was given back, which might else lose its only attempt
  levels: [resume]
  rules: [WP-41, WP-46]
  languages: [python, go, typescript, rust]
  because: The rule only recommends this.
  steps:
    - worker: {drain_timeout: 0.1}
      handlers: {work: {act: block}}
    - stream: a
      accept: {protocol_version: 8, sequences: true}
    - lease: s
      leases: [{lease: 1}, {lease: 2}]
    - fact: attempt_started
    - send: stop_worker
      as: stop
    - read: s
      like: {set_slots: {slots: 0}}
    - reports: s
      expect: [{nack: {lease: 2, unstarted: true}}, {fail: {lease: 1}}]
      confirm: false
    - stream: a
      register: {slots: 0, resume: {leases: [1]}}
    - half_closed: s
    - end: s
    - await: stop

- name: unconfirmed-are-logged
  title: What has no receipt by the end of the drain is logged by task id
  levels: [core]
  rules: [WP-44]
  regressions: [R9]
  steps:
    - worker: {drain_timeout: 0.3}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1, task_id: 770077}]
    - reports: s
      expect: [{complete: {lease: 1}}]
      confirm: false
    - send: stop_worker
      as: stop
    - half_closed: s
    - end: s
    - await: stop
    - logged: "770077"

- name: while-not-connected
  title: A worker that is stopped before it ever connected ends at once
  levels: [resume]
  rules: [RR-23]
  steps:
    - stop_peer: a
    - worker: {backoff_initial: 600, backoff_max: 600, drain_timeout: 600}
    - ask: stop_worker

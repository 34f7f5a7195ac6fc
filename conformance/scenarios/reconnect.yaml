# How a worker comes back, and what becomes of its leases and reports meanwhile.

- name: gone-and-back
  title: However long a server was gone, its return is noticed within the longest backoff
  levels: [resume]
  rules: [RR-03, RR-17]
  proxies: {way: {to: [a]}}
  steps:
    - worker: {endpoint: "{way}"}
    - stream: a
      accept: {}
    - fact: connected
    - proxy: way
      mode: refuse
      cut: true
    - fact: disconnected
    - connections: way
      at_least: 14
    - proxy: way
      mode: pass
    - mark: return
    - stream: a
      accept: {}
    - elapsed: return
      at_most: 2.5
    - fact: connected

- name: port-closed-and-open-again
  title: A server that was stopped and started again on its port is found
  levels: [resume]
  rules: [RR-03, RR-17]
  steps:
    - worker: {}
    - stream: a
      accept: {}
    - fact: connected
    - stop_peer: a
    - fact: disconnected
    - start_peer: a
    - stream: a
      accept: {}
    - fact: connected

- name: started-before-the-server
  title: A worker that finds no server at first goes on asking
  levels: [resume]
  rules: [RR-03, RR-08]
  proxies: {way: {to: [a]}}
  steps:
    - proxy: way
      mode: refuse
    - worker: {endpoint: "{way}"}
    - connections: way
      at_least: 3
    - proxy: way
      mode: pass
    - stream: a
      accept: {}
    - fact: connected

- name: connection-of-its-own
  title: Every try makes a connection of its own
  levels: [resume]
  rules: [RR-08]
  proxies: {way: {to: [a]}}
  steps:
    - worker: {endpoint: "{way}"}
    - refuse: a
      times: 3
      code: UNAVAILABLE
    - stream: a
      accept: {}
    - connections: way
      at_least: 4

- name: standby-then-leader
  title: A standby's not_leader resets the backoff, so the leader is found soon
  levels: [resume]
  rules: [RR-04, RR-05, RR-19]
  regressions: [R14]
  steps:
    - worker: {backoff_initial: 0.05, backoff_max: 600}
    - refuse: a
      times: 14
      code: UNAVAILABLE
      reason: not_leader
    - stream: a
      accept: {}
    - fact: connected

- name: goaway
  title: GOAWAY lets the present stream go on; the next one finds the server again
  levels: [resume]
  rules: [RR-17, WP-30]
  regressions: [R14]
  steps:
    - worker: {}
    - stream: a
      accept: {}
    - fact: connected
    - go_away: a
    - lease: s
      leases: [{lease: 1}]
    - reports: s
      expect: [{complete: {lease: 1}}]
    - end: s
    - fact: disconnected
    - start_peer: a
    - stream: a
      accept: {}
    - fact: connected

- name: reset-within-a-message
  title: A report that breaks off in the middle arrives whole, under its number, after the resume
  levels: [resume]
  rules: [RR-17, WP-21, WP-22, WP-30, WP-33]
  proxies: {way: {to: [a]}}
  steps:
    - worker: {endpoint: "{way}"}
      handlers: {work: {act: complete, output_bytes: 400000}}
    - stream: a
      accept: {}
    - fact: connected
    - proxy: way
      cut_after: 100000
    - lease: s
      leases: [{lease: 1}]
    - fact: disconnected
    - stream: a
      register: {resume: {session_token: token-1, leases: [1]}}
      accept: {adopted: [1], reports_seen: 0}
    - reports: s
      expect: [{complete: {lease: 1, output: {size: 400000}}}]
      numbers: [1]

- name: half-open
  title: A connection whose packets are dropped is noticed by keepalive
  levels: [resume]
  rules: [RR-21]
  regressions: [R8]
  cases: [{case: both-ways, dropped: stall}, {case: from-the-server, dropped: half}]
  proxies: {way: {to: [a]}}
  seconds: 40
  steps:
    - worker: {endpoint: "{way}", keepalive_interval: 10, keepalive_timeout: 1}
    - stream: a
      accept: {}
    - fact: connected
    - proxy: way
      mode: "{dropped}"
    - mark: dropped
    - fact: disconnected
    - elapsed: dropped
      at_most: 20
    - proxy: way
      mode: pass
      cut: true
    - stream: a
      register: {resume: {session_token: token-1}}
      accept: {}
    - fact: connected

- name: keepalive-below-ten
  title: Keepalive below 10 s is refused where a worker or client is made
  levels: [resume, client]
  rules: [RR-21]
  regressions: [R13]
  steps:
    - worker: {keepalive_interval: 5}
      fails: {family: option}
    - client: {keepalive_interval: 9.9}
      fails: {family: option}

- name: leader-steps-down
  title: After not_leader a registered worker comes back without delay
  levels: [resume]
  rules: [RR-04, RR-07]
  steps:
    - worker: {backoff_initial: 600, backoff_max: 600}
    - stream: a
      accept: {}
    - fact: connected
    - end: s
      code: UNAVAILABLE
      reason: not_leader
    - stream: a
      accept: {}
    - facts: connected
      count: 1

- name: leader-announces-that-it-steps-down
  title: After a Shutdown with not_leader a registered worker comes back without delay
  levels: [resume]
  rules: [RR-07, WP-45]
  steps:
    - worker: {backoff_initial: 600, backoff_max: 600}
    - stream: a
      accept: {}
    - fact: connected
    - write: s
      message: {shutdown: {reason: stepping down, not_leader: true}}
    - end: s
    - stream: a
      accept: {}
    - fact: connected

- name: delays
  title: Delays are full jitter under a doubling bound, and no second holds more than four tries
  levels: [resume]
  rules: [RR-03, RR-05]
  regressions: [R16]
  seconds: 120
  steps:
    - worker: {backoff_initial: 0.1, backoff_max: 2}
    - delays: a
      count: 20
      initial: 0.1
      bound: 2

- name: long-session-resets-the-backoff
  title: A session of session_reset or longer resets the backoff
  levels: [resume]
  rules: [RR-04]
  seconds: 40
  steps:
    - worker: {backoff_initial: 0.02, backoff_max: 600, session_reset: 0.5}
    - refuse: a
      times: 9
      code: UNAVAILABLE
    - stream: a
      accept: {}
    - pause: 0.6
    - end: s
      code: UNAVAILABLE
    - mark: end
    - refuse: a
      times: 3
      code: UNAVAILABLE
    - elapsed: end
      at_most: 2

- name: lease-limits-the-backoff
  title: While a report is owed, its lease's TTL limits the backoff
  levels: [resume]
  rules: [RR-03]
  languages: [python, go, typescript, rust]
  because: The rule only recommends this limit.
  steps:
    - worker: {backoff_initial: 0.005, backoff_max: 3600}
    - stream: a
      accept: {lease_ttl_s: 86400}
    - lease: s
      leases: [{lease: 1, lease_ttl_s: 0.3}]
    # Any report will do: on a busy machine, the lease may expire first.
    - reports: s
      expect: [{}]
      confirm: false
    - end: s
      code: UNAVAILABLE
    # Without the limit, these double the bound to an hour.
    - refuse: a
      times: 20
      code: UNAVAILABLE
    - stream: a
      accept: {adopted: [1]}
    - reports: s
      expect: [{}]

- name: fatal-codes
  title: A code that no retry can change ends the worker, before registration
  levels: [core]
  rules: [RR-06]
  cases:
    - {case: UNAUTHENTICATED, code: UNAUTHENTICATED}
    - {case: PERMISSION_DENIED, code: PERMISSION_DENIED}
    - {case: NOT_FOUND, code: NOT_FOUND}
    - {case: INVALID_ARGUMENT, code: INVALID_ARGUMENT}
    - {case: UNIMPLEMENTED, code: UNIMPLEMENTED}
  steps:
    - worker: {}
    - refuse: a
      code: "{code}"
    - fact: gave_up
      like: {code: "{code}"}
    - pause: 0.5
    - streams: a
      total: 1
    - ready: false

- name: token-rejected-later
  title: A worker whose token is rejected at a reconnection ends
  levels: [resume]
  rules: [RR-06]
  steps:
    - worker: {token: secret}
    - stream: a
      accept: {}
    - fact: connected
    - end: s
      code: UNAVAILABLE
    - fact: disconnected
    - refuse: a
      code: UNAUTHENTICATED
    - fact: gave_up
      like: {code: UNAUTHENTICATED}

- name: fatal-code-on-the-stream
  title: A code that no retry can change ends a worker that is registered, too
  levels: [core]
  rules: [RR-06]
  cases:
    - {case: PERMISSION_DENIED, code: PERMISSION_DENIED}
    - {case: FAILED_PRECONDITION, code: FAILED_PRECONDITION}
  steps:
    - worker: {}
    - stream: a
      accept: {}
    - fact: connected
    - end: s
      code: "{code}"
    - fact: disconnected
    - fact: gave_up
      like: {code: "{code}"}

- name: other-ends
  title: Every other end of a stream is a reason to connect again, and the worker is not ready meanwhile
  levels: [resume]
  rules: [RR-06, RR-17, WP-03]
  regressions: [R7]
  cases:
    - {case: OK, code: OK}
    - {case: UNAVAILABLE, code: UNAVAILABLE}
    - {case: CANCELLED, code: CANCELLED}
    - {case: INTERNAL, code: INTERNAL}
    - {case: RESOURCE_EXHAUSTED, code: RESOURCE_EXHAUSTED}
    - {case: UNKNOWN, code: UNKNOWN}
    - {case: ABORTED, code: ABORTED}
    - {case: DEADLINE_EXCEEDED, code: DEADLINE_EXCEEDED}
    - {case: DATA_LOSS, code: DATA_LOSS}
  steps:
    - worker: {}
    - stream: a
      accept: {}
    - fact: connected
    - ready: true
    - end: s
      code: "{code}"
    - fact: disconnected
    - stream: a
    - ready: false
    - accept: s
    - fact: connected
    - ready: true
    - no_fact: gave_up

- name: registrations-are-numbered
  title: A worker proposes its first token and counts its registrations, in case one is lost or late
  levels: [resume]
  languages: [python, go, typescript, rust]
  because: The protocol only recommends it
  rules: [WP-30]
  steps:
    - worker: {}
    - stream: a
      register: {proposal: {session_token: {size: 16}, number: 1}, resume: {absent: true}}
      as: first
    - end: first
      code: UNAVAILABLE
    - stream: a
      register: {proposal: {session_token: {size: 16}, number: {at_least: 2}}}
      repeats: first
      accept: {}
    - fact: connected
    - end: s
      code: UNAVAILABLE
    - stream: a
      register:
        proposal: {absent: true}
        resume: {session_token: token-1, number: {at_least: 3}}

- name: resume-adopts-all
  title: Adopted leases run on as if nothing had happened
  levels: [resume]
  rules: [RR-22, WP-30, WP-31]
  steps:
    - worker: {slots: 3}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}, {lease: 2}]
    - facts: attempt_started
      count: 2
    - end: s
      code: UNAVAILABLE
    - stream: a
      register: {resume: {session_token: token-1, leases: {unordered: [1, 2]}}}
      accept: {session_token: token-2, adopted: [1, 2]}
    - fact: connected
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete, output: one}}
    - reports: s
      expect: [{complete: {lease: 1, output: '"one"'}}]
    - end: s
      code: UNAVAILABLE
    - stream: a
      register: {resume: {session_token: token-2, leases: [2]}}
      accept: {adopted: [2], reports_seen: 1}
    - ask: finish_attempt
      with: {task_id: "1002", behaviour: {act: complete, output: two}}
    - reports: s
      expect: [{complete: {lease: 2, output: '"two"'}}]
      numbers: [2]
    - no_fact: told_to_stop
    - no_fact: attempt_started

- name: resume-adopts-some
  title: What the server does not adopt is cancelled, and nothing is reported for it
  levels: [resume]
  rules: [WP-31, WP-32]
  steps:
    - worker: {slots: 3}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}, {lease: 2}]
    - facts: attempt_started
      count: 2
    - end: s
      code: UNAVAILABLE
    - stream: a
      accept: {adopted: [2]}
    - fact: told_to_stop
      like: {task_id: "1001"}
    - fact: attempt_ended
      like: {task_id: "1001"}
    - ask: finish_attempt
      with: {task_id: "1002", behaviour: {act: complete}}
    - reports: s
      expect: [{complete: {lease: 2}}]
    - received: s
      never: [{reports: {reports: {some: {fail: {lease: 1}}}}}]
    - no_fact: told_to_stop

- name: resume-adopts-none
  title: When nothing is adopted every handler is cancelled, and the worker takes new work
  levels: [resume]
  rules: [WP-32, WP-34]
  steps:
    - worker: {slots: 2}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}, {lease: 2}]
    - facts: attempt_started
      count: 2
    - end: s
      code: UNAVAILABLE
    - stream: a
      accept: {session_token: token-2}
    - facts: told_to_stop
      count: 2
    - facts: attempt_ended
      count: 2
    - lease: s
      leases: [{lease: 1, task_id: 7}]
    - fact: attempt_started
      like: {task_id: "7"}
    - ask: finish_attempt
      with: {task_id: "7", behaviour: {act: complete}}
    - reports: s
      expect: [{complete: {lease: 1}}]
    - received: s
      count: {like: {reports: {present: true}}, is: 1}

- name: finished-during-the-gap
  title: What ended while there was no stream is reported once, after the resume
  levels: [resume]
  rules: [RR-22, WP-22, WP-30, WP-33]
  steps:
    - worker: {}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - end: s
      code: UNAVAILABLE
    - stream: a
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete, output: late}}
    - fact: attempt_ended
    - accept: s
      with: {adopted: [1]}
    - reports: s
      expect: [{complete: {lease: 1, output: '"late"'}}]
      numbers: [1]
    - lease: s
      leases: [{lease: 2}]
    - fact: attempt_started
    - ask: finish_attempt
      with: {task_id: "1002", behaviour: {act: complete}}
    - reports: s
      expect: [{complete: {lease: 2}}]
      numbers: [2]

- name: report-into-a-breaking-stream
  title: A report without receipt is sent again under its number, unless the server has seen it
  levels: [resume]
  rules: [WP-21, WP-22, WP-30, WP-33]
  regressions: [R9]
  steps:
    - worker: {slots: 2}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - reports: s
      expect: [{complete: {lease: 1}}]
      confirm: false
    - end: s
      code: UNAVAILABLE
    - stream: a
      register: {resume: {leases: [1]}}
      accept: {adopted: [1]}
    - reports: s
      expect: [{complete: {lease: 1}}]
      numbers: [1]
      confirm: false
    - end: s
      code: UNAVAILABLE
    - stream: a
      register: {resume: {leases: [1]}}
      accept: {reports_seen: 1}
    - lease: s
      leases: [{lease: 2}]
    - reports: s
      expect: [{complete: {lease: 2}}]
      numbers: [2]
    - end: s
      code: UNAVAILABLE
    - stream: a
      register: {resume: {leases: []}}

- name: server-lost-its-state
  title: A server that has forgotten what it had confirmed gets no old reports, and its ids start over
  levels: [resume]
  rules: [WP-34]
  steps:
    - worker: {slots: 2}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 5}]
    - reports: s
      expect: [{complete: {lease: 5}}]
    - lease: s
      leases: [{lease: 6}]
    - reports: s
      expect: [{complete: {lease: 6}}]
      confirm: false
    - end: s
      code: UNAVAILABLE
    - stream: a
      accept: {session_token: token-2}
    - lease: s
      leases: [{lease: 5, task_id: 2005}]
    - reports: s
      expect: [{complete: {lease: 5}}]
      numbers: [3]
    - fact: attempt_started
      like: {task_id: "2005"}

- name: lease-runs-out-in-the-gap
  title: A handler goes on without a stream for one lease TTL, then it is cancelled
  levels: [resume]
  rules: [RR-22, WP-24]
  proxies: {way: {to: [a]}}
  steps:
    - worker: {endpoint: "{way}"}
      handlers: {work: {act: block}}
    - stream: a
      accept: {lease_ttl_s: 1.5}
    - mark: leased
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - proxy: way
      mode: refuse
      cut: true
    - fact: disconnected
    - no_fact: told_to_stop
    - fact: told_to_stop
      like: {task_id: "1001"}
    - elapsed: leased
      at_least: 1.2
      at_most: 6
    - fact: attempt_ended

- name: lease-runs-out-without-receipts
  title: Heartbeats that the server does not confirm keep no lease
  levels: [core]
  rules: [WP-24]
  steps:
    - worker: {}
      handlers: {work: {act: block}}
    - stream: a
      accept: {lease_ttl_s: 1.2, confirm_heartbeats: false}
    - mark: leased
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - beat: s
      like: {heartbeats: {leases: [1]}}
    - fact: told_to_stop
      like: {task_id: "1001"}
    - elapsed: leased
      at_least: 1.0
      at_most: 5
    - reports: s
      expect: [{fail: {lease: 1, permanent: {absent: true}}}]

- name: renewal-counts-as-receipt
  title: Heartbeats that wait behind reports keep a lease if the server has renewed it since
  levels: [core]
  languages: [python, go, typescript, rust]
  because: A worker that ignores renewals only gives its leases up sooner
  rules: [WP-24]
  steps:
    - worker: {}
      handlers: {work: {act: block}}
    - stream: a
      accept: {lease_ttl_s: 1.8, confirm_heartbeats: false}
    - lease: s
      leases: [{lease: 1}]
    - for_each: [{}, {}, {}, {}, {}]
      steps:
        - beat: s
          like: {heartbeats: {leases: [1]}}
        - write: s
          message: {receipt: {renewed_ms: 60000}}
    - no_fact: told_to_stop
    - for_each: [{}, {}]
      steps:
        - beat: s
        - write: s
          message: {receipt: {renewed_ms: 1}}
    - fact: told_to_stop

- name: duplicate-lease
  title: A lease that came before is ignored, while it runs and after it was reported
  levels: [core]
  rules: [WP-10, WP-12]
  steps:
    - worker: {slots: 3}
      handlers: {work: {act: block}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - lease: s
      leases: [{lease: 1}, {lease: 2}]
    - fact: attempt_started
      like: {task_id: "1002"}
    - no_fact: attempt_started
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: s
      expect: [{complete: {lease: 1}}]
    - lease: s
      leases: [{lease: 1}, {lease: 3}]
    - fact: attempt_started
      like: {task_id: "1003"}
    - no_fact: attempt_started

- name: abort-for-unknown-lease
  title: An abort for a lease that is not running is ignored
  levels: [core]
  rules: [WP-15]
  steps:
    - worker: {}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - reports: s
      expect: [{complete: {lease: 1}}]
    - write: s
      message: {aborts: {aborts: [{lease: 1, reason: late}, {lease: 99, reason: none}]}}
    - write: s
      message: {abort: {lease: 98, reason: none}}
    - lease: s
      leases: [{lease: 2}]
    - reports: s
      expect: [{complete: {lease: 2}}]
    - no_fact: told_to_stop

- name: heartbeat-numbers-rise
  title: The numbers of heartbeats rise over all streams of a session
  levels: [resume]
  rules: [WP-23]
  steps:
    - worker: {}
      handlers: {work: {act: block}}
    - stream: a
      accept: {lease_ttl_s: 1.8}
    - lease: s
      leases: [{lease: 1}]
    - beat: s
      like: {heartbeats: {leases: [1], last_lease: 1}}
    - beat: s
      as: second
    - end: s
      code: UNAVAILABLE
    - stream: a
      accept: {lease_ttl_s: 1.8, adopted: [1]}
    - beat: s
      like: {heartbeats: {leases: [1]}}
      as: third
    - rises: ["{second.heartbeats.number}", "{third.heartbeats.number}"]

- name: announces-large-reports
  title: A large report follows its announcement, on each stream whose server asks for that
  levels: [performance]
  rules: [WP-29]
  steps:
    - worker: {}
      handlers: {work: {act: complete, output_bytes: 100000}}
    - stream: a
      accept: {announce_above_bytes: 65536}
    - lease: s
      leases: [{lease: 1}]
    - &announced {read: s, like: {next_message_bytes: {at_least: 100000, at_most: 101000}}}
    - for_each: [{above: 0}, {above: 200000}, {above: 65536}]
      steps:
        - reports: s
          expect: [{complete: {lease: 1}}]
          confirm: false
        - end: s
          code: UNAVAILABLE
        - stream: a
          accept: {adopted: [1], announce_above_bytes: "{above}"}
    - *announced
    - reports: s
      expect: [{complete: {lease: 1}}]

- name: proxy-limits-the-stream
  title: A large report that is cut on every stream fails its task, and the worker warns of a proxy
  levels: [performance]
  rules: [WP-35, WP-36]
  steps:
    - worker: {}
      handlers: {work: {act: complete, output_bytes: 100000}}
    - stream: a
      accept: {}
    - lease: s
      leases: [{lease: 1}]
    - for_each: [{}, {}, {}, {}]
      steps:
        - reports: s
          expect: [{complete: {lease: 1}}]
          confirm: false
        - end: s
          code: INTERNAL
        - stream: a
          accept: {adopted: [1]}
    - reports: s
      expect: [{fail: {lease: 1, permanent: true, message: {not: ""}}}]
      numbers: [1]
    - logged: "(?i)proxy"

- name: silent-stream
  title: A stream that stays silent for the server's latest timeout is resumed, and its attempt goes on
  levels: [resume, performance]
  rules: [WP-37]
  steps:
    - worker: {}
      handlers: {work: {act: block}}
    - stream: a
      register: {keepalives: true}
      accept: {confirm_heartbeats: false}
    - write: s
      message: {silence_timeout_ms: 600000}
    - lease: s
      leases: [{lease: 1}]
    - fact: attempt_started
    - write: s
      message: {silence_timeout_ms: 1}
    - stream: a
      as: resumed
      register: {resume: {leases: [1]}}
      accept: {adopted: [1]}
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - reports: resumed
      expect: [{complete: {lease: 1}}]
    - no_fact: told_to_stop

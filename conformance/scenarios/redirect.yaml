# Where a worker goes when a server names another one. Peer `a` is the configured endpoint. Where "at
# once" matters, the backoff is so long that a worker that waits does not come in time.
# Default ports are tested by vectors/endpoints.json: a scenario only names ports that the suite owns.

- name: to-the-owning-shard
  title: A redirect is followed at once, on a connection of its own
  levels: [resume]
  rules: [RR-02, RR-08, RR-09, RR-20, WP-01]
  variants: [plain, tls, mtls]
  peers: [a, b]
  steps:
    - worker: {backoff_initial: 600, backoff_max: 600, token: secret}
    - stream: a
      headers: {authorization: Bearer secret}
    - end: s
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - fact: redirected
      like: {endpoint: "{b.url}", refused: ""}
    - stream: b
      headers: {authorization: Bearer secret}
      accept: {}
    - fact: connected
      like: {endpoint: "{b.url}"}
    - lease: s
      leases: [{lease: 1}]
    - reports: s
      expect: [{complete: {lease: 1, output: '"x"'}}]

- name: chain-of-three
  title: Three redirects in a row are followed
  levels: [resume]
  rules: [RR-09, RR-10]
  regressions: [R15]
  peers: [a, b, c, d]
  steps:
    - worker: {backoff_initial: 600, backoff_max: 600}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - refuse: b
      code: FAILED_PRECONDITION
      endpoint: "{c.url}"
    - refuse: c
      code: FAILED_PRECONDITION
      endpoint: "{d.url}"
    - stream: d
      accept: {}
    - facts: redirected
      count: 3
      expect: {each: {refused: ""}}
    - fact: connected
      like: {endpoint: "{d.url}"}

- name: fourth-not-followed
  title: The fourth redirect in a row leads back to the configured endpoint, and the count is reset
  levels: [resume]
  rules: [RR-10, RR-16]
  regressions: [R15]
  peers: [a, b, c, d, e]
  steps:
    - worker: {}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - refuse: b
      code: FAILED_PRECONDITION
      endpoint: "{c.url}"
    - refuse: c
      code: FAILED_PRECONDITION
      endpoint: "{d.url}"
    - refuse: d
      code: FAILED_PRECONDITION
      endpoint: "{e.url}"
    - facts: redirected
      count: 3
      expect: {each: {refused: ""}}
    - fact: redirected
      like: {endpoint: "{e.url}", refused: {present: true, not: ""}}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - fact: redirected
      like: {endpoint: "{b.url}", refused: ""}
    - stream: b
      accept: {}
    - fact: connected
    - streams: e
      total: 0
    - no_fact: gave_up

- name: back-with-backoff
  title: A redirect that is not followed leads back with backoff, not at once
  levels: [resume]
  rules: [RR-16]
  regressions: [R15]
  peers: [a]
  steps:
    - worker: {backoff_initial: 600, backoff_max: 600}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "ftp://127.0.0.1:{a.port}"
    - fact: redirected
      like: {refused: {not: ""}}
    - pause: 0.7
    - streams: a
      total: 1
    - no_fact: gave_up

- name: loop-of-two
  title: Two servers that name each other do not hold a worker in a loop
  levels: [resume]
  rules: [RR-10, RR-16]
  regressions: [R15]
  peers: [a, b]
  steps:
    - worker: {}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - refuse: b
      code: FAILED_PRECONDITION
      endpoint: "{a.url}"
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - refuse: b
      code: FAILED_PRECONDITION
      endpoint: "{a.url}"
    - fact: redirected
      like: {endpoint: "{a.url}", refused: {not: ""}}
    - stream: a
      accept: {}
    - fact: connected

- name: self-redirect
  title: A redirect to the endpoint one is on opens a new connection, and counts
  levels: [resume]
  rules: [RR-10, RR-12, RR-16]
  steps:
    - worker: {}
    - refuse: a
      times: 4
      code: FAILED_PRECONDITION
      endpoint: "{a.url}"
    - facts: redirected
      count: 3
      like: {refused: ""}
    - fact: redirected
      like: {refused: {not: ""}}
    - stream: a
      accept: {}
    - fact: connected

- name: registration-resets-the-count
  title: After a registration three redirects are followed again
  levels: [resume]
  rules: [RR-11]
  peers: [a, b, c, d]
  steps:
    - worker: {}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - refuse: b
      code: FAILED_PRECONDITION
      endpoint: "{c.url}"
    - stream: c
      accept: {}
    - fact: connected
    - end: s
      code: FAILED_PRECONDITION
      endpoint: "{a.url}"
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - refuse: b
      code: FAILED_PRECONDITION
      endpoint: "{d.url}"
    - stream: d
      accept: {}
    - facts: redirected
      count: 5
      expect: {each: {refused: ""}}

- name: other-answer-resets-the-count
  title: After an answer that is no redirect three redirects are followed again
  levels: [resume]
  rules: [RR-11, RR-19]
  peers: [a, b, c]
  steps:
    - worker: {}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - refuse: b
      code: FAILED_PRECONDITION
      endpoint: "{c.url}"
    - refuse: c
      code: UNAVAILABLE
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - refuse: b
      code: FAILED_PRECONDITION
      endpoint: "{c.url}"
    - refuse: c
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - stream: b
      accept: {}
    - facts: redirected
      count: 5
      expect: {each: {refused: ""}}

- name: metadata
  title: The endpoint is found in the initial and in the trailing metadata
  levels: [resume]
  rules: [RR-09]
  cases: [{case: initial, place: initial}, {case: trailing, place: trailing}]
  peers: [a, b]
  steps:
    - worker: {backoff_initial: 600, backoff_max: 600}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
      in: "{place}"
    - stream: b
      accept: {}
    - fact: connected
      like: {endpoint: "{b.url}"}

- name: without-endpoint
  title: FAILED_PRECONDITION without an endpoint ends the worker
  levels: [core]
  rules: [RR-06]
  steps:
    - worker: {}
    - refuse: a
      code: FAILED_PRECONDITION
    - fact: gave_up
      like: {code: FAILED_PRECONDITION}
    - streams: a
      total: 1

- name: https-to-http
  title: From https no redirect to http is followed, whatever the options say
  levels: [resume]
  rules: [RR-14, RR-16]
  variants: [tls]
  cases: [{case: by-default, allowed: false}, {case: even-if-allowed, allowed: true}]
  peers:
    a: {}
    b: {variant: plain}
  steps:
    - worker: {insecure_redirect_http: "{allowed}"}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - fact: redirected
      like: {endpoint: "{b.url}", refused: {not: ""}}
    - stream: a
      accept: {}
    - fact: connected
    - streams: b
      total: 0

- name: token-over-http
  title: A worker with a token follows no redirect to http on another machine, but for loopback
  levels: [resume]
  rules: [RR-15, RR-16]
  peers:
    a: {}
    b: {}
  steps:
    - worker: {token: secret}
    - refuse: a
      code: FAILED_PRECONDITION
      # Means this machine, but does not say so: as good as any other host.
      endpoint: "http://0.0.0.0:{b.port}"
    - fact: redirected
      like: {refused: {not: ""}}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "http://localhost:{b.port}"
    - fact: redirected
      like: {refused: ""}
    - stream: b
      headers: {authorization: Bearer secret}
      accept: {}
    - fact: connected
    - streams: b
      total: 1

- name: token-over-http-allowed
  title: With insecure_redirect_http the token goes to plain http on another machine
  levels: [resume]
  rules: [RR-15]
  peers: [a, b]
  steps:
    - worker: {token: secret, insecure_redirect_http: true}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "http://0.0.0.0:{b.port}"
    - stream: b
      headers: {authorization: Bearer secret}
      accept: {}
    - fact: connected

- name: no-token-over-http
  title: Without a token a redirect to http on another machine is followed
  levels: [resume]
  rules: [RR-15]
  peers: [a, b]
  steps:
    - worker: {}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "http://0.0.0.0:{b.port}"
    - stream: b
      headers: {authorization: {absent: true}}
      accept: {}
    - fact: connected

- name: refused-endpoints
  title: An endpoint that is no plain http(s) URL is not followed, and does not end the worker
  levels: [resume]
  rules: [RR-13, RR-16]
  peers: [a, b]
  cases:
    - {case: user-information, text: "http://user:secret@127.0.0.1:{b.port}"}
    - {case: other-scheme, text: "ftp://127.0.0.1:{b.port}"}
    - {case: no-scheme, text: "127.0.0.1:{b.port}"}
    - {case: garbage, text: "::not an endpoint::"}
    - {case: empty, text: ""}
    - {case: no-host, text: "http://:{b.port}"}
    - {case: path, text: "http://127.0.0.1:{b.port}/there"}
    - {case: query, text: "http://127.0.0.1:{b.port}?a=b"}
    - {case: fragment, text: "http://127.0.0.1:{b.port}#there"}
    - {case: port-zero, text: "http://127.0.0.1:0"}
    - {case: port-too-large, text: "http://127.0.0.1:{b.overflowing_port}"}
    - {case: port-no-number, text: "http://127.0.0.1:{b.port}x"}
    - {case: open-bracket, text: "http://[::1:{b.port}"}
  steps:
    - worker: {}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{text}"
    - fact: redirected
      like: {endpoint: "{text}", refused: {not: ""}}
    - stream: a
      accept: {}
    - fact: connected
    - streams: b
      total: 0

- name: ipv6
  title: An IPv6 address in brackets is an endpoint
  levels: [resume]
  rules: [RR-13, RR-15]
  peers:
    a: {}
    b: {host: "::1"}
  steps:
    - worker: {token: secret}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "http://[::1]:{b.port}"
    - stream: b
      headers: {authorization: Bearer secret}
      accept: {}
    - fact: connected

- name: trailing-slash
  title: A trailing slash is no path
  levels: [resume]
  rules: [RR-13]
  peers: [a, b]
  steps:
    - worker: {}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}/"
    - stream: b
      accept: {}
    - fact: connected

- name: target-down
  title: When nobody listens at the target, the configured endpoint is next
  levels: [resume]
  rules: [RR-08, RR-19]
  peers: [a, b]
  steps:
    - stop_peer: b
    - worker: {}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - fact: redirected
      like: {refused: ""}
    - stream: a
      accept: {}
    - fact: connected

- name: target-black-hole
  title: A target that accepts and never answers is given up after the connect timeout
  levels: [resume]
  rules: [RR-08, RR-19]
  timed: true
  peers: [a, b]
  proxies: {hole: {to: [b]}}
  steps:
    - proxy: hole
      mode: stall
    - worker: {connect_timeout: 0.5}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{hole.url}"
    - connections: hole
      at_least: 1
    - stream: a
      accept: {}
    - fact: connected

- name: target-is-tried-once-more
  title: A session at a redirected endpoint is resumed there; if that fails, the configured one is next
  levels: [resume]
  rules: [RR-17, RR-18, WP-30]
  peers: [a, b]
  steps:
    - worker: {}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - stream: b
      accept: {}
    - fact: connected
    - end: s
      code: UNAVAILABLE
    - stream: b
      register: {resume: {session_token: token-1}}
    - end: s
      code: UNAVAILABLE
    - stream: a
      accept: {}
    - fact: connected
      like: {endpoint: "{a.url}"}
    - streams: b
      total: 2

- name: target-goes-down
  title: When a redirected endpoint is gone, the configured one is asked again
  levels: [resume]
  rules: [RR-18]
  peers: [a, b]
  steps:
    - worker: {}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - stream: b
      accept: {}
    - fact: connected
    - stop_peer: b
    - fact: disconnected
    - stream: a
      accept: {}
    - fact: connected
      like: {endpoint: "{a.url}"}

- name: on-reconnect
  title: A redirect is followed on a reconnection as at the first time
  levels: [resume]
  rules: [RR-09, RR-17]
  peers: [a, b]
  steps:
    - worker: {}
    - stream: a
      accept: {}
    - fact: connected
    - end: s
      code: UNAVAILABLE
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - stream: b
      register: {resume: {session_token: token-1}}
      accept: {}
    - fact: connected
      like: {endpoint: "{b.url}"}

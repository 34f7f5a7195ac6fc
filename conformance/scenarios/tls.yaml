# Encrypted connections: whom a participant trusts and who it says it is, first and after redirects.

- name: worker
  title: A worker connects over TLS, and over mTLS with its certificate
  levels: [core]
  rules: [RR-01, RR-20]
  variants: [tls, mtls]
  steps:
    - worker: {token: secret}
    - stream: a
      headers: {authorization: Bearer secret}
      accept: {}
    - fact: connected
      like: {endpoint: "{a.url}"}

- name: client
  title: A client calls over TLS, and over mTLS with its certificate
  levels: [client]
  variants: [tls, mtls]
  steps:
    - client: {token: secret}
    - send: get
      with: {target: {id: "7"}}
      as: answer
    - call: a
      method: Get
      request: {task: {id: 7}}
      headers: {authorization: Bearer secret}
      answer: {id: 7, status: ready}
    - await: answer
      expect: {task: {task_id: "7", status: ready}}

- name: explicit-https
  title: An https endpoint is one without further words
  levels: [core]
  rules: [RR-01]
  variants: [tls]
  steps:
    - worker: {endpoint: "{a.url}"}
    - stream: a
      accept: {}
    - fact: connected

- name: http-with-tls-settings
  title: Plain http together with TLS settings is refused when a worker or client is made
  levels: [core, client]
  rules: [RR-01]
  variants: [tls]
  steps:
    - worker: {endpoint: "http://127.0.0.1:{a.port}"}
      fails: {family: option}
    - client: {endpoint: "http://127.0.0.1:{a.port}"}
      fails: {family: option}
    - streams: a
      total: 0

- name: foreign-authority
  title: A server whose certificate is of another authority is not spoken to, and is tried again
  levels: [resume]
  rules: [RR-08, RR-20]
  variants: [tls]
  peers:
    a: {foreign: true}
  proxies: {way: {to: [a]}}
  steps:
    - worker: {endpoint: "{way}", token: secret}
    - connections: way
      at_least: 3
    - streams: a
      total: 0
    - no_fact: gave_up
    - no_fact: connected

- name: without-certificate
  title: A server that asks for a certificate does not speak with a worker that has none
  levels: [resume]
  rules: [RR-20]
  variants: [mtls]
  proxies: {way: {to: [a]}}
  steps:
    - worker: {endpoint: "{way}", tls_cert: null, tls_key: null}
    - connections: way
      at_least: 3
    - streams: a
      total: 0
    - no_fact: connected

- name: redirect-to-foreign-authority
  title: A redirect changes nothing about whom a worker trusts
  levels: [resume]
  rules: [RR-19, RR-20]
  variants: [tls]
  peers:
    a: {}
    b: {foreign: true}
  steps:
    - worker: {token: secret}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - fact: redirected
      like: {refused: ""}
    - stream: a
      accept: {}
    - fact: connected
    - streams: b
      total: 0

- name: http-to-https
  title: From http a redirect to https is followed, with the worker's own TLS settings
  levels: [resume]
  rules: [RR-14, RR-20]
  variants: [plain]
  peers:
    a: {}
    b: {variant: tls, foreign: true}
  steps:
    # Without settings the system's authorities are trusted, and they do not know this server.
    - worker: {token: secret}
    - refuse: a
      code: FAILED_PRECONDITION
      endpoint: "{b.url}"
    - fact: redirected
      like: {refused: ""}
    - stream: a
      accept: {}
    - fact: connected
    - streams: b
      total: 0

- name: reconnect
  title: A broken TLS session is resumed over TLS
  levels: [resume]
  rules: [RR-17, RR-20]
  variants: [tls, mtls]
  steps:
    - worker: {}
    - stream: a
      accept: {}
    - fact: connected
    - stop_peer: a
    - fact: disconnected
    - start_peer: a
    - stream: a
      register: {resume: {session_token: token-1}}
      accept: {}
    - fact: connected

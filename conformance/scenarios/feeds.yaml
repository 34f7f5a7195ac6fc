# Logs and live output. `script: N` is lease N of task 1000 + N.

- name: entries
  title: Lines and chunks are numbered, cleaned and bounded, and precede the report
  levels: [steps, feeds]
  rules: [WP-60, WP-61]
  steps:
    - script_worker: {feeds: true}
    - script: 1
      calls:
        - {op: log, text: "a\0é", level: debug}
        - {op: emit, value: token}
        - {op: log, text: captured, level: warning, captured: true}
        - {op: log, text: "<é>", repeat: 1500000}
        - {op: emit, value_bytes: 65537, catch: true}
        - {op: emit, value_bytes: 65536}
    - feeds: s
      report: {complete: {output: {json: {some: {error: {present: true}}}}}}
      log:
        - {task_id: 1001, attempt: 1, number: 1, level: debug, content: "a\uFFFDé", at_unix_ns: {present: true}}
        - {number: 2, level: warning, content: {contains: captured}}
        - {number: 3, level: info, content: {size: {at_least: 16000, at_most: 16384}, matches: "<é>[^\uFFFD]*<é>"}}
      live:
        - {number: 1, content: '"token"', content_type: application/json, continues: false}
        - {number: 2, content: {zeros: 65536}, content_type: application/octet-stream}
    - script: 2
      calls:
        - {op: sleep, name: nap, seconds: 1}
        - {op: log, text: before}
        - {op: emit, value: 1}
        - {op: do, does: {act: throw, message: boom}}
      journal: [{name: nap, kind: sleep}]
    - feeds: s
      report: {fail: {lease: 2}}
      log: [{number: 1, content: before}, {level: error, content: {contains: boom}}]
      live: [{number: 1, continues: true}]
    - script: 3
      calls: []
      reports: [{complete: {lease: 3}}]

- name: entries-precede-their-step
  title: What a step wrote goes out before its record, even while earlier entries are unread
  levels: [steps, feeds]
  rules: [WP-60]
  steps:
    - script_worker: {feeds: true}
    - script: 1
      calls:
        - {op: emit, value: 1}
        - {op: do, does: {act: block}}
        - {op: emit, value: 2}
        - {op: log, text: line}
        - {op: step, name: a}
        - {op: emit, value: 3}
    - feeds: s
      count: 1
      confirm: []
      live: [{number: 1}]
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - feeds: s
      confirm: []
      report: {record: {name: a}}
      live: [{number: 2}]
      log: [{number: 1}]
    - feeds: s
      report: {complete: {lease: 1}}
      live: [{number: 3}]

- name: flow-control
  title: Emit waits for a server that reads; the log drops its oldest lines rather than wait for one that does not
  levels: [feeds]
  rules: [WP-62]
  steps:
    - script_worker: {feeds: true}
    - script: 1
      calls: [{op: emit, value_bytes: 30000, count: 30}]
    - feeds: s
      report: {complete: {lease: 1}}
      live: {size: 30}
    - script: 2
      calls: [{op: log, text: x, repeat: 16000, count: 700}, {op: log, text: last}]
    - feeds: s
      confirm: []
      report: {complete: {lease: 2}}
      log: {size: {at_most: 600}, some: {number: 701, content: last}}

- name: ends-do-not-starve
  title: The unread last lines of other attempts do not hold up a running attempt's chunks
  levels: [feeds]
  rules: [WP-62]
  steps:
    - script_worker: {feeds: true}
    - script: 1
      calls: [{op: emit, value: 1}, &waits {op: do, does: {act: block}}, {op: emit, value: 2}, *waits]
    - feeds: s
      count: 1
      confirm: []
      live: [{number: 1}]
    - script: 2
      calls: [{op: log, text: last}]
    - feeds: s
      confirm: []
      report: {complete: {lease: 2}}
      log: [{number: 1}]
    - write: s
      message: {receipt: {feeds_read: 1}}
    - &resume
      ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - feeds: s
      count: 1
      live: [{number: 2}]
    - *resume
    - reports: s
      expect: [{complete: {lease: 1}}]

- name: sent-again
  title: After a reconnect, unconfirmed lines and a running attempt's chunks are sent again
  levels: [resume, feeds]
  rules: [WP-63]
  steps:
    - script_worker: {feeds: true}
    - script: 1
      calls: [{op: log, text: kept}, {op: emit, value: 1}, &held {op: do, does: {act: block}}, {op: log, text: read}, *held]
    - feeds: s
      count: 2
      log: [{number: 1}]
      live: [{number: 1}]
    - &go-on
      ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: complete}}
    - feeds: s
      count: 1
      confirm: [feeds_read]
      log: [{number: 2}]
    - end: s
      code: UNAVAILABLE
    - stream: a
      accept: {protocol_version: 5, feeds: true, adopted: [1]}
    - feeds: s
      count: 2
      log: [{number: 2, content: read}]
      live: [{number: 1, content: "1"}]
    - *go-on
    - reports: s
      expect: [{complete: {lease: 1}}]

- name: follow-resumes
  title: A reader continues from its position after a break, and reports gaps and restarts
  levels: [client, feeds]
  steps:
    - client: {}
    - send: follow
      with: {target: {id: "7"}}
      as: read
    - call: a
      method: ReadFeed
      request: {task: {id: 7}, feed: live, attempt: 0, after: 0}
      answer: {task_id: 7, attempt: 1, first: 1, count: 2, entries: {feed: [&one {content: "1", content_type: application/json}, *one]}}
    - call: a
      method: ReadFeed
      refuse: {code: UNAVAILABLE}
    - for_each:
        - {at: {attempt: 1, after: 2}, part: {task_id: 7}}
        - {at: {attempt: 1, after: 2}, part: {task_id: 7, attempt: 2, first: 4, count: 1, missed: 3, entries: {feed: [*one]}}}
        - {at: {attempt: 2, after: 4}, part: {task_id: 7, attempt: 3, first: 1, count: 1, continues: true, ended: succeeded, entries: {feed: [*one]}}}
      steps:
        - call: a
          method: ReadFeed
          request: "{at}"
          answer: "{part}"
    - await: read
      expect:
        chunks:
          - {value: 1, position: 1-1, first: true, missed: 0}
          - {position: 1-2, first: false}
          - {position: 2-4, first: true, missed: 3}
          - {position: 3-1, first: false}

- name: real-server
  title: What a failed and a successful attempt wrote is read back in order
  levels: [client, feeds]
  cluster: {}
  steps:
    - client: {}
    - ask: submit
      with: {task: {kind: work, key: k, retry: {max_attempts: 2, initial_backoff: 0.01}}}
    - send: follow
      with: {target: {key: k}}
      as: early
    - worker: {}
      handlers:
        work:
          act: script
          calls:
            - {op: log, text: grüße, level: warning}
            - {op: emit, value: {a: 1}, count: 15}
            - {op: do, does: {act: by_attempt, attempts: [{act: throw, message: boom}, {act: complete}]}}
    - await: early
      expect: {chunks: {size: 30, each: {value: {a: 1}, missed: 0}, some: {position: 2-1, first: true}}}
    - ask: follow
      with: {target: {key: k}, after: 2-14}
      expect: {chunks: [{position: 2-15, first: false}]}
    - ask: logs
      with: {target: {key: k}}
      expect:
        lines:
          - {position: 1-1, text: grüße, level: warning}
          - {position: 1-2, text: {contains: boom}, level: error}
          - {position: 2-1, text: grüße}

- name: follow-polls
  title: One of eight followers polls for further chunks and the end, and reads again when a poll is declined or fails
  levels: [client, feeds]
  steps:
    - client: {}
    - for_each: [{id: "1"}, {id: "2"}, {id: "3"}, {id: "4"}, {id: "5"}, {id: "6"}, {id: "7"}]
      steps:
        - send: follow
          with: {target: {id: "{id}"}}
          as: "idle{id}"
        - call: a
          method: ReadFeed
          as: "held{id}"
    - send: follow
      with: {target: {key: k}}
      as: read
    - call: a
      method: ReadFeed
      answer: {task_id: 8, attempt: 2, first: 2, count: 1, missed: 1, entries: {feed: [*one]}}
    - for_each:
        - {after: 2, polled: {}}
        - {after: 2, polled: {indexes: [0], counts: [2], entries: [{feed: [*one, *one]}]}}
        - {after: 4, polled: {declined: [0]}}
      steps:
        - call: a
          method: PollLive
          request: {task_ids: [8], attempts: [2], afters: ["{after}"]}
          answer: "{polled}"
    - call: a
      method: ReadFeed
      request: {task: {id: 8}, attempt: 2, after: 4}
      answer: {task_id: 8, attempt: 3, first: 1, count: 1, entries: {feed: [*one]}}
    # Further attempts may be waiting, so it reads again before it polls.
    - call: a
      method: ReadFeed
      request: {attempt: 3, after: 1}
      answer: {task_id: 8, attempt: 3, first: 2, count: 1, entries: {feed: [*one]}}
    - call: a
      method: PollLive
      refuse: {code: UNAVAILABLE}
    - call: a
      method: ReadFeed
      request: {attempt: 3, after: 2}
      answer: {task_id: 8, ended: succeeded}
    - await: read
      expect:
        chunks:
          - {position: 2-2, first: true, missed: 1}
          - {value: 1, position: 2-3, first: false, missed: 0}
          - {position: 2-4, first: false, missed: 0}
          - {position: 3-1, first: true}
          - {position: 3-2, first: false}
    - for_each:
        - {polled: {ended: [0], statuses: [failed]}, chunks: 1}
        - {polled: {indexes: [0], counts: [1], entries: [{feed: [*one]}], ended: [0], statuses: [succeeded]}, chunks: 2}
      steps:
        - send: follow
          with: {target: {id: "9"}}
          as: ending
        - call: a
          method: ReadFeed
          answer: {task_id: 9, attempt: 1, first: 1, count: 1, entries: {feed: [*one]}}
        - call: a
          method: PollLive
          answer: "{polled}"
        - await: ending
          expect: {chunks: {size: "{chunks}"}}
    - for_each: [{id: "1"}, {id: "2"}, {id: "3"}, {id: "4"}, {id: "5"}, {id: "6"}, {id: "7"}]
      steps:
        - answer: "held{id}"
          with: {ended: succeeded}
        - await: "idle{id}"

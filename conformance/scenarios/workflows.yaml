# Retries per step, first, and long lives on a real server.
# A task's payload is its script. `ran` lists every step whose function began since the last check.

- name: progress-renews-the-budget
  title: A recorded step renews the attempt budget, unless the task fails at the same place again
  levels: [client, steps]
  rules: [WP-82, WP-83]
  cluster: {}
  steps:
    - workflows: {}
    - start: flaky
      task: {retry: &twice {max_attempts: 2, initial_backoff: 0.001}}
      calls:
        - {op: step, name: a, does: {act: by_run, counter: a, runs: &fails-once [{act: fail}, {act: complete}]}}
        - {op: step, name: b, does: {act: by_run, counter: b, runs: *fails-once}}
        - {op: step, name: c, does: {act: by_run, counter: c, runs: *fails-once}}
        - {op: step, name: d, does: {act: by_run, counter: d, runs: *fails-once}}
    - on_task: result
      task: flaky
    - ran: [a, a, b, b, c, c, d, d]
    - start: stuck
      task: {retry: *twice}
      calls:
        - op: do
          does:
            act: by_attempt
            attempts: [{act: script, calls: [{op: step, name: a}]}, {act: script, calls: [{op: step, name: b}]}]
        - {op: step, name: stuck, does: {act: fail}}
    - reaches: stuck
      status: dead_lettered
    - ran: [a, stuck, b, stuck]
    - start: once
      task: {retry: {max_attempts: 1}}
      calls: [{op: step, name: a}, {op: step, name: b, does: {act: fail}}]
    - reaches: once
      status: dead_lettered
    - ran: [a, b]
    - start: last
      task: {retry: *twice}
      calls: [{op: is_last, tell: last}, {op: do, does: {act: fail}}]
    - facts: returned
      count: 2
      expect: [{result: false}, {result: true}]

- name: step-retries
  title: A step's tries use none of the task's attempts, hold no slot, and are reset by a redrive
  levels: [client, steps]
  rules: [WP-84]
  cluster: {}
  steps:
    - workflows: {slots: 1}
    - start: patient
      calls:
        - {op: step, name: patient, retry: {max_attempts: 2, initial_backoff: 3600, max_backoff: 3600, jitter: false}, does: {act: fail}}
    - reaches: patient
      status: retrying
      entries: &one-try [{name: patient, state: open, tries: 1}]
    - start: payment
      task: {retry: {max_attempts: 1}}
      calls:
        - {op: step, name: card, retry: {max_attempts: 3, initial_backoff: 0.001}, does: {act: fail, message: busy}, catch: true}
        - {op: step, name: slow, retry: *twice, timeout: 0.02, does: {act: block}, fallback: [{op: step, name: invoice}]}
    - on_task: result
      task: payment
      expect: {output: [{error: step_failed, message: {contains: busy}, error_type: {size: {at_least: 1}}}, [null]]}
    - ran: [patient, card, card, card, slow, slow, invoice]
    - on_task: cancel
      task: patient
    - on_task: retry
      task: patient
    - reaches: patient
      status: retrying
      attempt: 2
      entries: *one-try

- name: first
  title: A first has one winner; a losing subtask is cancelled, and a losing receive takes no signal
  levels: [client, steps]
  rules: [WP-85]
  cluster: {}
  steps:
    - workflows: {}
    - start: approval
      calls:
        - op: first
          name: decision
          calls: &choices
            - {op: sleep, name: expiry, seconds: 3600}
            - {op: subtask, task: {kind: review, payload: {act: block}}}
            - {op: receive, signal: withdrawn}
            - {op: receive, signal: approved}
        - {op: receive, signal: withdrawn}
    - fact: attempt_started
      like: {kind: review}
      as: review
    - on_task: signal
      task: approval
      with: {name: approved, payload: 1}
    - on_task: signal
      task: approval
      with: {name: withdrawn, payload: 2}
    - on_task: result
      task: approval
      expect: {output: [{winner: approved, value: 1}, 2]}
    - reaches: "{review.task_id}"
      status: cancelled
    - start: decided
      calls: [{op: receive, signal: open}, {op: first, name: decision, calls: *choices}]
    - for_each: [{name: approved}, {name: withdrawn}, {name: open}]
      steps:
        - on_task: signal
          task: decided
          with: {name: "{name}"}
    - on_task: result
      task: decided
      expect: {output: [null, {winner: withdrawn}]}
    - ask: list
      with: {filter: {}, starter: "{decided.task_id}"}
      expect: {tasks: []}

- name: first-is-redriven-whole
  title: A redrive keeps a first that the handler acted on, and forgets a failed one with its losers
  levels: [client, steps]
  rules: [WP-85, WP-80]
  cluster: {}
  steps:
    - workflows: {}
    - start: race
      calls:
        - {op: first, name: kept, calls: [{op: receive, signal: go}, {op: sleep, name: nap, seconds: 0.01}]}
        - op: do
          does:
            act: by_run
            counter: deploy
            runs:
              - &hasty {act: script, calls: [{op: first, name: forgotten, calls: [{op: receive, signal: go, timeout: 0.01}, &long {op: sleep, name: nap, seconds: 3600}]}]}
              - *hasty
              - {act: script, calls: [{op: first, name: forgotten, calls: [{op: receive, signal: go}, *long]}]}
    - reaches: race
      status: failed
    - on_task: redrive
      task: race
      expect: {forgotten: {size: {at_least: 1}, each: {first: forgotten}}}
    - on_task: signal
      task: race
      with: {name: go, payload: 1}
    - on_task: result
      task: race
      expect: {output: [{winner: nap}, [{winner: go, value: 1}]]}

- name: all-settled
  title: all_settled gives every outcome, and subtasks are listed by their starter
  levels: [client, steps]
  rules: [WP-85]
  cluster: {}
  steps:
    - workflows: {}
    - start: other
      calls: [{op: subtask, task: {kind: unrelated, payload: {act: complete}}}]
    - start: fan
      calls:
        - op: all_settled
          calls:
            - {op: subtask, task: {kind: bad, payload: {act: permanent, message: sunk}}}
            - {op: subtask, task: {kind: good, payload: {act: complete, output: 5}}}
            - {op: receive, signal: late, timeout: 0.01}
    - on_task: result
      task: fan
      expect:
        output: [[{error: subtask_failed, status: failed, message: {contains: sunk}}, {value: 5}, {error: receive_timeout}]]
    - ask: list
      with: {filter: {}, starter: "{fan.task_id}", page_size: 1}
      expect: {tasks: [{kind: bad}, {kind: good, starter: "{fan.task_id}"}]}

- name: restart
  title: A restart keeps id, key and unread signals, and drops the journal and its compensations
  levels: [client, steps]
  rules: [WP-87, WP-88]
  cluster: {}
  steps:
    - workflows: {}
    - start: endless
      calls:
        - {op: compensate, name: dropped, task: {kind: dropped, payload: {act: complete}}}
        - {op: step, name: work, does: {act: block}}
        - {op: journal_fill, tell: fill}
        - op: restart
          payload:
            act: script
            calls:
              - {op: step, name: work, does: {act: complete, output: second}}
              - {op: step, name: ship, does: {act: by_run, counter: ship, runs: [{act: permanent}, {act: complete}]}}
              - {op: receive, signal: item, name: item-1}
              - {op: receive, signal: item, name: item-2}
    - fact: step_ran
      as: worked
    - for_each: [{item: 1}, {item: 2}]
      steps:
        - on_task: signal
          task: endless
          with: {name: item, payload: "{item}"}
    - ask: finish_attempt
      with: {task_id: "{endless.task_id}", behaviour: {act: complete, output: first}}
    - fact: returned
      like: {result: {at_least: 0.0001, at_most: 0.01}}
    - reaches: endless
      status: failed
      task_id: "{endless.task_id}"
    - fact: step_ran
      like: {name: work, idempotency_key: {not: "{worked.idempotency_key}"}}
    - on_task: redrive
      task: endless
      with: {from_start: true}
      expect: {repeated_steps: [work], unread_signals: [item, item]}
    - on_task: result
      task: endless
      expect: {output: [second, null, 1, 2]}
    - ran: [ship, work, ship]
    - ask: list
      with: {filter: {kinds: [dropped]}}
      expect: {tasks: []}

- name: new-code
  title: A task that has passed a point skips code added before it, and writes no line twice
  levels: [client, steps, feeds]
  rules: [WP-89, WP-64]
  cluster: {}
  steps:
    - workflows: {}
    - start: deployed
      calls:
        - op: do
          does:
            act: by_attempt
            attempts:
              - {act: script, calls: [&begun {op: log, text: begun}, &ship {op: step, name: ship}, &nap {op: sleep, name: nap, seconds: 0.01}]}
              - act: script
                calls:
                  - *begun
                  - {op: changed, name: audit, before: ship}
                  - *ship
                  - *nap
                  - {op: changed, name: survey, before: archive}
                  - {op: step, name: archive}
                  - {op: log, text: archived}
                  - {op: sleep, name: again, seconds: 0.01}
    - on_task: result
      task: deployed
      expect: {output: [[null, false, null, null, true, null, null, null]]}
    - on_task: logs
      task: deployed
      expect: {lines: [{text: begun}, {text: archived}]}

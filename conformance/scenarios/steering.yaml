# Snoozes and reschedules. Every delay is an hour, so nothing runs again unless it is rescheduled.

- name: snooze-on-the-wire
  title: A snooze is a failure whose message tells an older server's users that it counted
  levels: [steps]
  rules: [WP-94]
  cases:
    - {case: current, version: 8}
    - {case: older, version: 7}
  steps:
    - script_worker: {protocol_version: "{version}", sequences: true}
    # It is no try of the step, and nothing is recorded.
    - script: 1
      calls: [{op: step, name: call, retry: {max_attempts: 1}, does: &snoozes {act: snooze, message: "429", retry_after: 3600}}]
      reports:
        - fail:
            snooze: {reason: "429"}
            retry_after_s: 3600
            permanent: false
            step_retry: {absent: true}
            message: "snoozed, but this server is too old for that, so the attempt counts: 429"

- name: snooze-beside-a-failure
  title: A snooze beside a failed step lengthens the backoff
  levels: [steps]
  rules: [WP-17, WP-94]
  steps:
    - script_worker: {protocol_version: 8, sequences: true}
    - script: 1
      calls:
        - op: together
          calls:
            - {op: step, name: slow, does: {act: block}}
            - {op: step, name: call, does: *snoozes}
    - fact: step_ran
      like: {name: call}
    - ask: finish_attempt
      with: {task_id: "1001", behaviour: {act: fail, message: down}}
    - reports: s
      expect: [{fail: {snooze: {absent: true}, retry_after_s: 3600, keeps_backoff: true}}]

- name: snooze-and-run-now
  title: A task with one attempt snoozes, and a reschedule runs it again at once
  levels: [core, client, steps]
  rules: [WP-94]
  cluster: {}
  steps:
    - worker: {}
      handlers: {work: {act: by_attempt, attempts: [*snoozes, {act: complete, output: 1}]}}
    - client: {}
    - ask: submit
      with: {task: {kind: work, key: k, retry: {max_attempts: 1}}}
    - reaches: k
      status: retrying
      message: "snoozed: 429"
    - on_task: reschedule
      task: k
      expect: {changed: true}
    - on_task: result
      task: k
      expect: {output: 1}
    - on_task: reschedule
      task: k
      fails: {type: task_ended}

- name: reschedule-by-filter
  title: A reschedule counts the tasks that it cannot move, and refuses one of them with the cause
  levels: [client]
  cluster: {}
  steps:
    - client: {}
    - ask: submit_batch
      with: {tasks: [{kind: work, key: a, sequence: s, delay: 3600}, {kind: work, key: b, sequence: s}, {kind: work, key: c}]}
    - for_each: [{dry: true, changed: 0}, {dry: false, changed: 1}]
      steps:
        - ask: reschedule_many
          with: {filter: {kinds: [work], statuses: [scheduled, blocked, ready]}, dry_run: "{dry}"}
          expect: {matched: 3, changed: "{changed}", unchanged: 1, refused: 1, refused_by_cause: {sequence: 1}}
    - on_task: reschedule
      task: b
      fails: {type: not_reschedulable, family: conflict, details: {cause: sequence}}
    - on_task: reschedule
      task: c
      with: {delay: 3600, priority: high}
      expect: {changed: true}
    - ask: list
      with: {filter: {kinds: [work]}}
      expect: {tasks: [{status: ready}, {status: blocked}, {status: scheduled, priority: high}]}

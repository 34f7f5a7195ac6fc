# Rules for Prometheus: when somebody should look. Thresholds are beginnings; set them to yours.
#
# They expect every server to be scraped, with a label `shard` on the targets if there are shards;
# see prometheus.yaml beside this file. Several installations in one Prometheus must differ in the
# label `namespace` or `release`. What each alert means, and where to look first, is in
# docs/operations.md.

groups:
  - name: cronoq-servers
    rules:
      - alert: CronoqNoLeader
        expr: max by (namespace, release, shard) (cronoq_leader) == 0 or absent(cronoq_leader)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No server leads{{ with $labels.shard }} shard {{ . }}{{ end }}, nothing is admitted or started

      - alert: CronoqTwoLeaders
        expr: sum by (namespace, release, shard) (cronoq_leader) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} servers{{ with $labels.shard }} of shard {{ . }}{{ end }} believe that they lead"

      - alert: CronoqStandbyCannotLead
        expr: cronoq_can_lead == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use the store and would not take over"

      - alert: CronoqLeaderFlaps
        expr: changes(max by (namespace, release, shard) (cronoq_epoch)[30m:15s]) > 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The leadership changed {{ $value }} times within half an hour

      - alert: CronoqStoreDown
        # A leader that loses PostgreSQL steps down, and then has no `cronoq_store_up`.
        expr: >-
          min by (namespace, release, shard) (cronoq_store_up) == 0
          or max by (namespace, release, shard) (cronoq_can_lead) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The store does not confirm commits, or no server can use it

      - alert: CronoqStoreLostCommits
        # The label `noticed` makes each loss a new alert.
        expr: >-
          count_values by (namespace, release, shard)
          ("noticed", max by (namespace, release, shard) (cronoq_store_loss_timestamp_seconds) > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The database{{ with $labels.shard }} of shard {{ . }}{{ end }} went back in time, acknowledged tasks may be lost

      - alert: CronoqCommitsSlow
        expr: >-
          histogram_quantile(0.99, sum by (namespace, release, shard, le)
          (rate(cronoq_commit_seconds_bucket[5m]))) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Of 100 commits one takes {{ $value | humanizeDuration }} or longer

      - alert: CronoqShardUnavailable
        # Service discovery drops the targets of pods that are gone, and their `up` with them.
        # After an hour, only the other shards still know of them.
        expr: >-
          (max by (namespace, release, shard) (max_over_time(up{job="cronoq"}[1h]))
          or max by (namespace, release, shard)
          (label_replace(cronoq_shard_unavailable == 1, "shard", "$1", "peer", "(.+)")))
          unless max by (namespace, release, shard) (up{job="cronoq"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No server{{ with $labels.shard }} of shard {{ . }}{{ end }} answers a scrape

      - alert: CronoqCertificateExpires
        expr: cronoq_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}

      - alert: CronoqMemoryRunsOut
        expr: cronoq_memory_used_bytes / cronoq_memory_limit_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory for tasks"

      - alert: CronoqFilesRunOut
        expr: process_open_fds{job="cronoq"} / process_max_fds{job="cronoq"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its files and connections open"

  - name: cronoq-work
    rules:
      - alert: CronoqBacklogOld
        expr: >-
          max by (namespace, release, shard, pool) (cronoq_oldest_ready_seconds) > 600
          unless on (namespace, release, shard, pool) max by (namespace, release, shard, pool) (cronoq_pool_paused) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A task in pool {{ $labels.pool }} has been ready for {{ $value | humanizeDuration }}

      - alert: CronoqNoWorkers
        expr: >-
          max by (namespace, release, shard, pool) (cronoq_oldest_ready_seconds) > 60
          and on (namespace, release, shard, pool) sum by (namespace, release, shard, pool) (cronoq_workers) == 0
          and max by (namespace, release, shard, pool) (cronoq_slots_desired) > 0
          unless on (namespace, release, shard, pool) max by (namespace, release, shard, pool) (cronoq_pool_paused) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Tasks are ready in pool {{ $labels.pool }}, which has no worker

      - alert: CronoqLeasesExpire
        expr: >-
          sum by (namespace, release, shard) (rate(cronoq_lease_expiries_total[10m]))
          / sum by (namespace, release, shard) (rate(cronoq_tasks_dispatched_total[10m])) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the attempts are lost with their workers"

      - alert: CronoqSlotsStuck
        expr: sum by (namespace, release, shard, pool) (cronoq_slots_stuck) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} slots of pool {{ $labels.pool }} are held by attempts that do not end"

      - alert: CronoqSchedulesLate
        expr: >-
          histogram_quantile(0.95, sum by (namespace, release, shard, pool, le)
          (rate(cronoq_schedule_lag_seconds_bucket[20m]))) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Occurrences in pool {{ $labels.pool }} are created {{ $value | humanizeDuration }} late

      - alert: CronoqTasksDie
        expr: >-
          sum by (namespace, release, shard) (rate(cronoq_tasks_finished_total{status=~"failed|dead_lettered"}[15m]))
          / sum by (namespace, release, shard) (rate(cronoq_tasks_finished_total{status!="cancelled"}[15m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the tasks that end have failed or are dead-lettered"

      - alert: CronoqCompensationFails
        # `rate` misses what a new leader counts before its first scrape.
        expr: >-
          sum by (namespace, release, shard) (rate(cronoq_compensations_total{outcome="failed"}[1h])) > 0
          or sum by (namespace, release, shard) (cronoq_compensations_total{outcome="failed"}) > 0
          unless max by (namespace, release, shard) (cronoq_epoch)
          == max by (namespace, release, shard) (max_over_time(cronoq_epoch[1d] offset 1h))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A compensation failed, so an effect of its task may not have been undone

      - alert: CronoqSequenceHeld
        expr: max by (namespace, release, shard, pool) (cronoq_sequences_held) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Pool {{ $labels.pool }} has {{ $value }} held sequences

      - alert: CronoqWebhookDown
        expr: max by (namespace, release, shard, pool) (cronoq_webhook_up) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The endpoint of the webhook of pool {{ $labels.pool }} is down

      - alert: CronoqOutboxDown
        expr: max by (namespace, release, shard, outbox) (cronoq_outbox_up) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Outbox {{ $labels.outbox }} cannot be relayed

      - alert: CronoqOutboxLate
        expr: max by (namespace, release, shard, outbox) (cronoq_outbox_oldest_seconds) > 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Outbox {{ $labels.outbox }} has a row that is {{ $value | humanizeDuration }} old

      - alert: CronoqOutboxRefuses
        expr: max by (namespace, release, shard, outbox) (cronoq_outbox_refused_rows) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Outbox {{ $labels.outbox }} has {{ $value }} refused rows

# How to scrape: every server at its server.metrics_addr, standbys too.

global:
  scrape_interval: 15s
  evaluation_interval: 15s  # the default of 1m would delay the alerts

rule_files: [alerts.yaml]

scrape_configs:
  - job_name: cronoq
    static_configs:
      - targets: ["server:7072"]    # as in compose.yaml
        # labels: {shard: cpu}    # with shards, one entry for each, named as in [[shards]]

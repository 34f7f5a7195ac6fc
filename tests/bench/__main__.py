"""Runs a benchmark: `./justw bench NAME [--help]`. Only the named one is imported."""

import importlib
import sys

BENCHES = {
    "celery": "cronoq worker beside Celery's prefork, with native and with Celery tasks",
    "chat": "users who follow streamed answers",
    "console": "the cost of the console and `cronoq top`",
    "figures": "the cost of recording figures and errors",
    "defaults": "the cost of the defaults that kinds declare",
    "e2e": "the whole system",
    "failover": "the outage when the leader ends",
    "live": "the cost and latency of logs and live output",
    "memory": "backlogs far larger than the server's memory: admission, failover, drain",
    "outbox": "an outbox's commit cost, latency and throughput",
    "page": "rewrites the tables of docs/performance.md from saved results",
    "peers": "other task systems on the same workload",
    "recovery": "the time until a new leader serves",
    "steps": "steps, wake-ups and a restart with many sleepers, beside DBOS and Temporal",
    "store": "a store alone",
    "sustained": "the last tenth of two million tasks against the first",
    "versions": "other commits",
    "webhooks": "the delivery rate of a pool whose worker is a URL",
}

if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1] not in BENCHES:
        print("usage: ./justw bench NAME [--help]")
        print(*(f"  {name:<12}{purpose}" for name, purpose in BENCHES.items()), sep="\n")
        sys.exit(2)
    sys.exit(importlib.import_module(f"tests.bench.{sys.argv[1]}").main(sys.argv[2:]))

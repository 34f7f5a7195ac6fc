# The documentation as a site: `./justw docs` builds and checks it, `mkdocs serve` shows it while one writes.
# It works without a network: no fonts, scripts or pictures from elsewhere (tests/docs/test_site.py).

site_name: cronoq
site_description: A durable task queue and scheduler, with SDKs for Python, Go, TypeScript and Rust.
docs_dir: docs
site_dir: build/site
use_directory_urls: false
strict: true

theme:
  name: material
  font: false
  icon:
    logo: material/tray-full
  favicon: pictures/icon.svg
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      accent: teal
      toggle:
        icon: material/weather-night
        name: Dark
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      accent: teal
      toggle:
        icon: material/weather-sunny
        name: Light
  features:
    - content.code.copy
    - content.tabs.link
    - navigation.footer
    - navigation.indexes
    - navigation.sections
    - navigation.top
    - search.highlight
    - toc.follow

extra:
  generator: false
  # Where links that leave docs/ lead, by tools/site_hooks.py.
  source: https://github.com/cronoq/cronoq
  # Old addresses, which the site redirects.
  moved:
    adr/0001-monorepo-layout.md: internals/architecture.md#design-decisions
    adr/0002-pure-engine-and-step-contract.md: internals/architecture.md#design-decisions
    adr/0003-generated-code-is-committed.md: internals/architecture.md#design-decisions
    adr/0004-store-as-write-ahead-log.md: internals/architecture.md#design-decisions
    adr/0005-what-a-failed-commit-does.md: internals/stores.md#commits
    adr/0006-task-id-layout.md: internals/engine.md#ids
    adr/0007-listener-follows-the-role.md: internals/architecture.md#design-decisions
    adr/0008-reads-are-events.md: internals/architecture.md#design-decisions
    adr/0009-redirect-and-reconnect-policy.md: internals/worker-protocol.md#connecting
    adr/0011-error-reasons.md: internals/architecture.md#design-decisions
    adr/0012-cron-dialect-and-time-zones.md: internals/architecture.md#design-decisions
    adr/0013-append-only-tables.md: internals/stores.md#postgresql
    adr/0014-json-over-http.md: internals/architecture.md#design-decisions
    adr/0017-edges-across-a-redrive.md: internals/engine.md#redrives-and-deletions
    adr/0018-a-restored-store-begins-another-history.md: stores.md#what-raise-epoch-does
    adr/0019-the-engine-stays-interpreted.md: internals/architecture.md#design-decisions
    adr/index.md: internals/architecture.md#design-decisions
    architecture.md: internals/architecture.md
    comparison.md: coming-from.md
    glossary.md: concepts.md#terms
    guarantees.md: concepts.md#guarantees
    guide/cron.md: schedules.md
    guide/custom-stores.md: internals/stores.md#custom-stores
    guide/durability.md: stores.md
    guide/embedding.md: embedding.md
    guide/fan-out.md: dependencies.md
    guide/idempotency.md: tasks.md#idempotency-keys
    guide/kubernetes.md: kubernetes.md
    guide/migrating.md: coming-from.md
    guide/new-language.md: new-language.md
    guide/operations.md: operations.md
    guide/ordering.md: order-and-limits.md
    guide/python-tasks.md: tasks.md#python-task-functions
    guide/rate-limits.md: order-and-limits.md#rate-and-concurrency-limits
    guide/retries.md: tasks.md#retries
    guide/security.md: security.md
    guide/sharding.md: shards.md
    guide/tracing.md: operations.md#tracing
    guide/troubleshooting.md: troubleshooting.md
    guide/upgrade.md: operations.md#upgrades
    guide/values.md: tasks.md#payloads-and-outputs
    reference/conformance.md: ../conformance/RESULTS.md
    reference/dependencies.md: ../requirements/LICENSES.md
    spec/engine.md: internals/engine.md
    spec/faults-across-hosts.md: internals/testing.md#network-faults
    spec/fuzzing.md: internals/testing.md#fuzzing
    spec/outcomes.md: reference/dispatch-rules.md
    spec/redirect-and-reconnect.md: internals/worker-protocol.md#connecting
    spec/regressions.md: internals/testing.md#known-failure-modes
    spec/routing.md: reference/roles-and-routing.md#routing
    spec/schedules.md: reference/schedule-rules.md
    spec/simulator.md: internals/testing.md#simulator
    spec/store-contract.md: internals/stores.md
    spec/task-lifecycle.md: internals/engine.md#transitions
    spec/worker-protocol.md: internals/worker-protocol.md

# The navigation is drawn from the tables of docs/index.md, by tools/site_hooks.py.
hooks:
  - tools/site_hooks.py

plugins:
  - search

markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - pymdownx.highlight
  - pymdownx.superfences
  - pymdownx.tabbed:
      alternate_style: true
  - sane_lists
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# guide/ and spec/ hold only pointers, for paths that released packages name.
exclude_docs: |
  /guide/
  /spec/
  performance/*.json

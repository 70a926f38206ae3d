# The manual as a site: `pip install -e ".[docs]"`, then `mkdocs serve` or `mkdocs build`.
# The site makes no request to other hosts. Web fonts, `repo_url` and Mermaid diagrams would each cause one.

site_name: TimeTier
site_description: A strongly consistent, tiered store for timelines
site_dir: build/site
use_directory_urls: false  # any file server will do
strict: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  favicon: icon.svg
  icon: {logo: material/layers-triple}
  features: [content.code.copy, navigation.footer, navigation.sections, toc.follow]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

extra_css: [theme/extra.css]
hooks: [docs/theme/hooks.py]
exclude_docs: |
  *.py
  __pycache__/

plugins:
  - search:
      separator: '[\s\-.,:;=/()\[\]{}"]+'  # so that `orphan_grace` finds `sink.orphan_grace`

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the same anchors as on GitHub

nav:
  - Start:
      - Contents: index.md
      - Tutorial: tutorial.md
  - Build:
      - Writing applications: guide/applications.md
      - Pitfalls: guide/pitfalls.md
      - Local stores and tests: guide/testing.md
      - Using HTTP: guide/http.md
      - Reacting to changes: guide/consumers.md
      - Time series: guide/time-series.md
      - Keeping a ledger: guide/ledger.md
      - Getting data in and out: guide/data.md
      - LangGraph and OpenAI Agents: guide/integrations.md
  - Operate:
      - Deployment: guide/deployment.md
      - Several machines: guide/machines.md
      - Monitoring and troubleshooting: guide/monitoring.md
      - Retention and erasure: guide/retention.md
      - Backup and restore: guide/backup.md
      - Scaling: guide/scaling.md
      - Upgrades: guide/upgrades.md
  - Reference:
      - Guarantees: reference/guarantees.md
      - Limits: reference/limits.md
      - Performance: reference/performance.md
      - Python API: reference/api.md
      - Commands: reference/commands.md
      - Configuration: reference/configuration.md
      - HTTP routes: reference/routes.md
      - Clients: reference/clients.md
      - The HTTP gateway: reference/gateway.md
      - Security: reference/security.md
      - Files and datasets: reference/files.md
      - The life of an item: reference/life-of-an-item.md
      - Recovery: reference/recovery.md
      - Running a cluster: reference/running.md
      - Object stores: reference/object-store.md
      - Releases: reference/releases.md
  - Internals:
      - Architecture: internals/architecture.md
      - Glossary: internals/glossary.md
      - Design: internals/design.md
      - Inner limits: internals/inner-limits.md
      - Corner cases of calls: internals/corner-cases.md
      - Corner cases of local stores: internals/local-store.md
      - The adapters: internals/adapters.md
      - Tiering in detail: internals/tiering.md
      - Recovery in detail: internals/recovery-details.md
      - Operation in detail: internals/operations.md
      - Rarely needed keys: internals/tuning.md
      - Reports of commands: internals/reports.md
      - Upgrades from before 0.9: internals/earlier-releases.md
      - The protocol by example: internals/protocol-by-example.md
      - Safety rules: internals/safety-rules.md
      - Changing a format: internals/changing-formats.md
      - The cold format: internals/cold-format.md
      - The backup format: internals/backup-format.md
      - Testing: internals/testing.md
      - The simulation: internals/simulation.md
      - Promises and their tests: internals/promises.md
      - Benchmarks: repository/benchmarks/README.md
      - Contributing: repository/CONTRIBUTING.md

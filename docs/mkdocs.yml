# The manual as a site. scripts/docs builds it from a copy of this file and of the pages, in build/manual.
site_name: neumann
site_description: An embedded Raft store for Python, with continuous backup and point-in-time restore

nav:
  - Manual:
      - Introduction: index.md
      - Tutorial: start.md
      - Concepts: concepts.md
      - Python:
          - First steps: guides/python.md
          - guides/embedding.md
          - guides/embedded-cluster.md
          - guides/rows.md
          - guides/typed-tables.md
          - guides/transactions.md
          - guides/queues.md
          - guides/watches-and-locks.md
          - guides/sql.md
      - Applications:
          - guides/applications.md
          - guides/without-a-volume.md
          - guides/rolling-deployments.md
          - guides/django.md
          - guides/apscheduler.md
          - guides/http.md
      - Backups:
          - guides/backup-and-restore.md
          - guides/undo.md
          - guides/repositories.md
          - guides/encryption.md
          - guides/second-site.md
          - guides/backups-in-python.md
          - guides/ransomware.md
          - guides/standard-tools.md
          - guides/import-and-export.md
      - Operations:
          - guides/deploy.md
          - guides/sizing.md
          - guides/kubernetes.md
          - guides/security.md
          - guides/monitoring.md
          - guides/upgrade.md
          - guides/embedded-runbook.md
          - guides/old-disk-images.md
      - Runbook: runbook.md
      - Reference:
          - Python API:
              - Overview: reference/python.md
              - reference/python/stores.md
              - reference/python/rows.md
              - reference/python/transactions.md
              - reference/python/queues.md
              - reference/python/without-asyncio.md
              - reference/python/backups.md
              - reference/python/status.md
              - reference/python/frameworks.md
          - reference/cli.md
          - reference/config.md
          - reference/http.md
          - reference/metrics.md
          - reference/errors.md
          - Edge cases:
              - reference/edge-cases/index.md
              - reference/edge-cases/concepts.md
              - reference/edge-cases/clients.md
              - reference/edge-cases/rows.md
              - reference/edge-cases/sql.md
              - reference/edge-cases/transactions-and-queues.md
              - reference/edge-cases/watches-and-locks.md
              - reference/edge-cases/http.md
              - reference/edge-cases/embedding.md
              - reference/edge-cases/frameworks.md
              - reference/edge-cases/undo.md
              - reference/edge-cases/backups.md
              - reference/edge-cases/restores.md
              - reference/edge-cases/fencing.md
              - reference/edge-cases/repositories.md
              - reference/edge-cases/monitoring.md
              - reference/edge-cases/deployment.md
              - reference/edge-cases/security.md
              - reference/edge-cases/sizing.md
              - reference/edge-cases/older-releases.md
      - Changelog: files/CHANGELOG.md
  - Internals:
      - internals/tour.md
      - internals/architecture.md
      - internals/raft.md
      - internals/recovery.md
      - internals/decisions.md
      - internals/merges.md
      - internals/format.md
      - internals/testing.md
      - internals/performance.md
      - files/CONTRIBUTING.md

theme:
  font: false # web fonts would need internet access
  features:
    - content.code.copy
    - navigation.footer
    - navigation.tabs
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: lucide/sun, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: lucide/moon, name: Switch to light mode }

extra_css:
  - site.css
extra_javascript:
  - mermaid/dist/mermaid.tiny.js

markdown_extensions:
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [../..]
          options:
            docstring_style: google
            docstring_options: { returns_multiple_items: false, returns_named_value: false }
            docstring_section_style: list
            extensions: [../../scripts/_site_extension.py]
            separate_signature: true
            line_length: 80
            show_bases: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

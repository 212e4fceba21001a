# The manual as a site. Build it with `sh scripts/docs.sh`.
site_name: Muster
site_description: Fault-tolerant, elastic training for PyTorch
site_dir: target/site

theme:
  name: material
  font: false
  features: [navigation.tabs, navigation.sections, navigation.indexes, navigation.footer, content.code.copy]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Switch to light mode }
extra_css: [stylesheets/extra.css]

plugins:
  - meta
  - search:
      # Also split at punctuation, so that "FSDP" finds "ZeRO-3/FSDP".
      separator: '[\s\-,:;=/.()\[\]"]+'
# Adds the files outside docs/ that pages link to, as repository/PATH.
hooks: [scripts/docs/repository_files.py]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: |
  /adr/0*.md
  /repository/

nav:
  - Getting started:
      - README.md
      - Installation: getting-started/installation.md
      - Quickstart: getting-started/quickstart.md
      - Which mode do I need?: getting-started/modes.md
      - Cluster tutorial: getting-started/tutorial.md
      - Examples: repository/examples/README.md
      - Troubleshooting: getting-started/troubleshooting.md
  - Guides:
      - guides/README.md
      - PyTorch:
          - Training loops: guides/pytorch.md
          - Local runs: guides/local-runs.md
          - LLaMA-Factory, Axolotl and unchanged scripts: guides/adapt.md
          - Transformers: guides/transformers.md
          - Accelerate: guides/accelerate.md
          - TRL: guides/trl.md
          - Sentence Transformers: guides/sentence-transformers.md
          - Lightning: guides/lightning.md
          - Check a program: guides/check.md
          - Profile a program: guides/bench.md
          - torchrun scripts: guides/torchrun.md
          - Data pipelines: guides/pytorch-data.md
          - Phases and rounds: guides/pytorch-phases.md
          - Sharded models: guides/sharded-models.md
          - Metrics and early stopping: guides/pytorch-metrics.md
          - GPUs: guides/gpus.md
      - Built-in models:
          - Job files: guides/jobs.md
          - Tables and text: guides/data.md
          - Forecast a time series: guides/forecasting.md
          - Image folders: guides/image-folders.md
          - Predict and export: guides/models.md
          - Understand a model: guides/evaluation.md
          - Fine-tuning: guides/fine-tuning.md
          - Sweeps: guides/runs.md
          - Model parallelism: guides/partitions.md
      - Running jobs:
          - Submit a program: guides/submit.md
          - Container images: guides/containers.md
          - Shells and notebooks: guides/interactive.md
          - Resume a job: guides/resume.md
          - Monitor jobs: guides/monitoring.md
          - Debug a run: guides/debugging.md
          - Queue jobs: guides/queue.md
          - CPUs, memory and GPUs: guides/resources.md
          - Python client: guides/python-client.md
          - Slurm and SSH: guides/slurm.md
          - Spot instances: guides/spot-instances.md
          - Object storage: guides/storage.md
      - Operating a cluster:
          - Set up a cluster: guides/cluster.md
          - Security: guides/security.md
          - systemd: guides/systemd.md
          - Kubernetes: guides/kubernetes.md
          - High availability: guides/high-availability.md
          - Scale and drain: guides/scaling.md
          - Autoscaling: guides/autoscaling.md
          - Health checks: guides/health.md
          - Teams and quotas: guides/teams.md
          - Prometheus: guides/prometheus.md
          - Webhooks: guides/webhooks.md
          - Retention: guides/retention.md
          - Disk space: guides/disk-space.md
          - Upgrade: guides/upgrading.md
          - Disaster recovery: guides/disaster-recovery.md
  - Concepts:
      - concepts/README.md
      - How recovery works: concepts/recovery.md
      - Guarantees: concepts/guarantees.md
      - Reproducibility: concepts/reproducibility.md
      - Security model: concepts/security.md
      - Glossary: concepts/glossary.md
  - Reference:
      - reference/README.md
      - Interfaces:
          - Commands: reference/commands.md
          - Job keys: reference/job-keys.md
          - Environment variables: reference/environment.md
          - Python API: reference/python-api.md
          - Events: reference/events.md
      - PyTorch:
          - Frameworks: reference/frameworks.md
          - muster.Run: reference/pytorch.md
          - run.steps: reference/pytorch-data.md
          - Optimizers: reference/optimizers.md
          - Replica groups: reference/replica-groups.md
          - Transformers: reference/transformers.md
          - Lightning: reference/lightning.md
          - Split batches: reference/split-batches.md
          - Saved attributes: reference/attributes.md
          - torchrun: reference/torchrun.md
          - GPUs: reference/gpus.md
      - Built-in models:
          - Model families: reference/families.md
          - Training settings: reference/training.md
          - Data formats: reference/data.md
          - Model formats: reference/models.md
      - Clusters:
          - Checkpoints: reference/checkpoints.md
          - Checkpoints of replica groups: reference/group-checkpoints.md
          - Projects and revisions: reference/projects.md
          - Failures and signals: reference/failures.md
          - A coordinator's disk: reference/coordinator-disk.md
          - Debugging tools: reference/debugging.md
          - Cluster options: reference/cluster.md
          - Code snapshots: reference/code.md
          - Placement: reference/queue.md
          - Status and logs: reference/monitoring.md
          - Roles and accounts: reference/security.md
      - Releases:
          - Performance: reference/performance.md
          - Large jobs: reference/large-jobs.md
          - Compatibility: reference/compatibility.md
          - Upgrade notes: reference/upgrade-notes.md
          - Changelog: repository/CHANGELOG.md
  - Internals:
      - internals/README.md
      - Architecture: repository/ARCHITECTURE.md
      - Decisions: adr/README.md
      - Extending: internals/extending.md
      - Testing: internals/testing.md
      - Randomized tests: internals/randomized-tests.md
      - Contributing: repository/CONTRIBUTING.md
      - Security policy: repository/SECURITY.md

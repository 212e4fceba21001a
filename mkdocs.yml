# The manual as a site. Build it with `sh scripts/docs.sh`.
site_name: Muster
site_description: Fault-tolerant, elastic training for PyTorch
site_dir: target/site

theme:
  name: material
  font: false
  features: [navigation.tabs, navigation.sections, navigation.footer, content.code.copy]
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
  - redirects:
      redirect_maps:
        concepts/README.md: concepts/recovery.md
        concepts/guarantees.md: concepts/recovery.md
        guides/README.md: README.md
        guides/bench.md: guides/check.md
        guides/disk-space.md: guides/maintenance.md
        guides/evaluation.md: guides/models.md
        guides/fine-tuning.md: guides/jobs.md
        guides/forecasting.md: guides/data.md
        guides/health.md: guides/maintenance.md
        guides/high-availability.md: guides/cluster.md
        guides/image-folders.md: guides/data.md
        guides/local-runs.md: guides/resume.md
        guides/python-client.md: guides/monitoring.md
        guides/pytorch-metrics.md: guides/pytorch.md
        guides/pytorch-phases.md: reference/pytorch.md
        guides/queue.md: guides/submit.md
        guides/resources.md: guides/submit.md
        guides/retention.md: guides/maintenance.md
        guides/runs.md: guides/sweeps.md
        guides/scaling.md: guides/maintenance.md
        guides/sentence-transformers.md: guides/trl.md
        guides/storage.md: guides/spot-instances.md
        guides/systemd.md: guides/cluster.md
        guides/upgrading.md: guides/maintenance.md
        guides/webhooks.md: guides/prometheus.md
        reference/README.md: README.md
        reference/attributes.md: reference/pytorch.md
        reference/code.md: reference/cluster-jobs.md
        reference/coordinator-disk.md: reference/cluster.md
        reference/deepspeed.md: reference/adapt.md
        reference/families.md: reference/models.md
        reference/gpus.md: reference/replica-groups.md
        reference/group-checkpoints.md: reference/replica-groups.md
        reference/large-jobs.md: reference/performance.md
        reference/lightning.md: guides/lightning.md
        reference/monitoring.md: reference/cluster-jobs.md
        reference/optimizers.md: reference/pytorch.md
        reference/projects.md: reference/names.md
        reference/pytorch-data.md: reference/pytorch.md
        reference/queue.md: reference/cluster-jobs.md
        reference/security.md: concepts/security.md
        reference/split-batches.md: reference/frameworks.md
        reference/torchrun.md: guides/torchrun.md
        reference/training.md: reference/models.md
        reference/transformers.md: guides/transformers.md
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
  /adr/
  /internals/
  /repository/

nav:
  - Getting started:
      - Overview: README.md
      - Installation: getting-started/installation.md
      - Quickstart: getting-started/quickstart.md
      - Choose a mode: getting-started/modes.md
  - PyTorch:
      - Your own loop:
          - PyTorch loops: guides/pytorch.md
          - Data loading: guides/pytorch-data.md
          - GPUs: guides/gpus.md
          - Recommenders, graphs, vision and speech: guides/model-types.md
          - Examples: repository/examples/README.md
      - Pre-training:
          - Streams: guides/pretraining.md
          - Sharded models: guides/sharded-models.md
          - torchtitan: guides/torchtitan.md
          - Your own trainer: guides/own-trainer.md
          - Shards and spares: guides/sizing.md
          - Slurm and SSH: guides/slurm.md
      - Fine-tuning:
          - Recipes and unchanged scripts: guides/adapt.md
          - Transformers: guides/transformers.md
          - TRL and Sentence Transformers: guides/trl.md
          - Accelerate: guides/accelerate.md
          - Lightning: guides/lightning.md
      - Other scripts:
          - torchrun scripts: guides/torchrun.md
          - Launchers: guides/launchers.md
          - Ray: guides/ray.md
      - Daily work:
          - Stop and resume: guides/resume.md
          - What happens if I run it again?: reference/inputs.md
          - Project layout and Hydra: guides/projects.md
          - Seeds and sweeps: guides/sweeps.md
          - Trackers: guides/trackers.md
          - Check and profile: guides/check.md
          - Debug a run: guides/debugging.md
          - Troubleshooting: getting-started/troubleshooting.md
  - Clusters:
      - Use a cluster:
          - Submit jobs: guides/submit.md
          - Monitor jobs: guides/monitoring.md
          - Container images: guides/containers.md
          - Shells and notebooks: guides/interactive.md
          - Spot instances and buckets: guides/spot-instances.md
      - Administration:
          - Set up a cluster: guides/cluster.md
          - Networks and firewalls: guides/networks.md
          - Access and secrets: guides/security.md
          - Teams and quotas: guides/teams.md
          - Kubernetes: guides/kubernetes.md
          - Autoscaling: guides/autoscaling.md
          - Metrics and alerts: guides/prometheus.md
          - Maintenance: guides/maintenance.md
          - Disaster recovery: guides/disaster-recovery.md
  - Built-in models:
      - Train a model: guides/jobs.md
      - Prepare data: guides/data.md
      - Use a model: guides/models.md
      - Model parallelism: guides/partitions.md
      - Cluster tutorial: getting-started/tutorial.md
      - Model families: reference/models.md
      - Data formats: reference/data.md
  - Concepts:
      - Recovery and guarantees: concepts/recovery.md
      - Reproducibility: concepts/reproducibility.md
      - Security model: concepts/security.md
      - Glossary: concepts/glossary.md
  - Reference:
      - Interfaces:
          - Commands: reference/commands.md
          - Job keys: reference/job-keys.md
          - Environment variables: reference/environment.md
          - Python API: reference/python-api.md
          - Events: reference/events.md
      - Training:
          - muster.Run: reference/pytorch.md
          - Frameworks: reference/frameworks.md
          - "--adapt and DeepSpeed": reference/adapt.md
          - GPUs and sharded models: reference/replica-groups.md
          - Traffic between machines: reference/traffic.md
          - Large jobs: reference/scale.md
          - Checkpoints: reference/checkpoints.md
          - Job names and projects: reference/names.md
          - Files after a restart: reference/files.md
          - Failures: reference/failures.md
          - Refusals and warnings: reference/refusals.md
          - Debugging tools: reference/debugging.md
      - Clusters:
          - Cluster jobs: reference/cluster-jobs.md
          - Cluster administration: reference/cluster.md
      - Releases:
          - Performance: reference/performance.md
          - Compatibility: reference/compatibility.md
          - Upgrade notes: reference/upgrade-notes.md
          - Changelog: repository/CHANGELOG.md

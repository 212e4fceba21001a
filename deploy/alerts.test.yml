# `promtool test rules deploy/alerts.test.yml`
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - { series: 'muster_worker_connected{worker="gpu-1"}', values: "1 1 0 0 0 0 0" }
      - { series: 'muster_worker_draining{worker="gpu-1"}', values: "0x6" }
      - { series: 'muster_coordinator_leads{coordinator="1"}', values: "1x6" }
      - { series: 'muster_coordinator_up{coordinator="1"}', values: "1x6" }
      - { series: 'muster_coordinator_up{coordinator="2"}', values: "1x6" }
      - { series: 'muster_coordinator_up{coordinator="3"}', values: "1 1 0x4" }
    alert_rule_test:
      - { eval_time: 2m, alertname: MusterWorkerGone, exp_alerts: [] }
      - eval_time: 5m
        alertname: MusterWorkerGone
        exp_alerts:
          - exp_labels: { severity: warning, worker: gpu-1 }
            exp_annotations:
              summary: Worker gpu-1 is offline
              description: Its jobs continue on other workers. `muster nodes` shows when it was last seen.
      - { eval_time: 1m, alertname: MusterNoSpareCoordinator, exp_alerts: [] }
      - eval_time: 5m
        alertname: MusterNoSpareCoordinator
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: The coordinator group cannot tolerate another failure
              description: 2 coordinators are up. If one more fails, no leader can be elected.
      - { eval_time: 5m, alertname: MusterNobodyLeads, exp_alerts: [] }
  - interval: 1m
    input_series:
      - { series: 'muster_job_ranks{job="muster", muster_job="digits"}', values: "2x60" }
      - { series: 'muster_job_total_steps{job="muster", muster_job="digits"}', values: "900x60" }
      - { series: 'muster_job_steps{job="muster", muster_job="digits"}', values: "10 20 30x58" }
      - { series: 'muster_job_submitted_timestamp_seconds{job="muster", muster_job="digits"}', values: "0x60" }
    alert_rule_test:
      - { eval_time: 20m, alertname: MusterJobMakesNoSteps, exp_alerts: [] }
      - eval_time: 50m
        alertname: MusterJobMakesNoSteps
        exp_alerts:
          - exp_labels: { severity: warning, job: muster, muster_job: digits }
            exp_annotations:
              summary: digits has not completed a step in 30 minutes
              description: "`muster ps` shows the rank that is blocking it, and `muster stacks digits` prints the stack traces of its processes."
  - interval: 1m
    input_series:
      - { series: 'muster_job_ranks{job="muster", muster_job="digits"}', values: "2x60" }
      - { series: 'muster_job_useful_ratio{job="muster", muster_job="digits"}', values: "0.25x60" }
      - { series: 'muster_job_submitted_timestamp_seconds{job="muster", muster_job="digits"}', values: "0x60" }
    alert_rule_test:
      - eval_time: 50m
        alertname: MusterJobWastesTime
        exp_alerts:
          - exp_labels: { severity: info, job: muster, muster_job: digits }
            exp_annotations:
              summary: digits spends only 25% of its time on useful steps
              description: "`muster show digits` breaks down the remaining time."
  - interval: 1m
    input_series:
      - { series: 'muster_job_checkpoint_failing{job="muster", muster_job="digits"}', values: "0x4 1x9 0x9" }
      - { series: 'muster_job_checkpoint_timestamp_seconds{job="muster", muster_job="digits"}', values: "0 60x13 900x9" }
      - { series: 'muster_job_checkpoint_failing{job="muster", muster_job="new"}', values: "0x14 1x9" }
    alert_rule_test:
      - { eval_time: 6m, alertname: MusterCheckpointsFailing, exp_alerts: [] }
      - eval_time: 11m
        alertname: MusterCheckpointsFailing
        exp_alerts:
          - exp_labels: { severity: critical, job: muster, muster_job: digits }
            exp_annotations:
              summary: digits cannot write checkpoints, and its last good one is 10m 0s old
              description: "If all of its ranks fail, the job loses the steps since its last good checkpoint. `muster show digits` names the cause."
      - eval_time: 20m
        alertname: MusterCheckpointsFailing
        exp_alerts:
          - exp_labels: { severity: critical, job: muster, muster_job: new }
            exp_annotations:
              summary: new cannot write checkpoints
              description: "If all of its ranks fail, the job loses the steps since its last good checkpoint. `muster show new` names the cause."
  - interval: 1m
    input_series:
      - { series: 'muster_pool_kept_machine{machine="spot-0",reason="it is offline"}', values: "1x6" }
    alert_rule_test:
      - { eval_time: 2m, alertname: MusterMachineKept, exp_alerts: [] }
      - eval_time: 6m
        alertname: MusterMachineKept
        exp_alerts:
          - exp_labels: { severity: warning, machine: spot-0 }
            exp_annotations:
              summary: The autoscaler cannot release spot-0
              description: The machine keeps costing money. `muster nodes` gives the reason and the command that releases it.

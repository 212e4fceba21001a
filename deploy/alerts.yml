# Prometheus alert rules. Load them with `rule_files: [alerts.yml]`. Each description suggests what to check first.
groups:
  - name: muster
    rules:
      - alert: MusterNobodyLeads
        expr: max(muster_coordinator_leads) == 0 or absent(muster_coordinator_leads)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: The coordinator group has no leader
          description: Running jobs continue, but nothing new can start. `muster coordinator status` shows which members respond.
      - alert: MusterNoSpareCoordinator
        expr: sum(max by (coordinator) (muster_coordinator_up)) <= floor(count(max by (coordinator) (muster_coordinator_up)) / 2) + 1 and count(max by (coordinator) (muster_coordinator_up)) > 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The coordinator group cannot tolerate another failure
          description: "{{ $value }} coordinators are up. If one more fails, no leader can be elected."
      - alert: MusterCoordinatorDisk
        expr: muster_coordinator_disk_free_bytes < 5e9
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Coordinator {{ $labels.coordinator }} has {{ $value | humanize1024 }}B of disk space left"
          description: A coordinator exits when its disk is full.
      - alert: MusterWorkerGone
        expr: muster_worker_connected == 0 and muster_worker_draining == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Worker {{ $labels.worker }} is offline"
          description: Its jobs continue on other workers. `muster nodes` shows when it was last seen.
      - alert: MusterGpuFaulty
        expr: muster_worker_gpu_faulty == 1
        labels: { severity: warning }
        annotations:
          summary: "GPU {{ $labels.gpu }} of worker {{ $labels.worker }} is out of service"
          description: Its jobs continue on other GPUs. `muster nodes` shows the hardware error.
      - alert: MusterWorkerDisk
        expr: muster_worker_disk_free_bytes / muster_worker_disk_bytes < 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Worker {{ $labels.worker }} has {{ $value | humanizePercentage }} of its disk space left"
          description: When the disk is full, the worker's ranks cannot write logs or checkpoints.
      - alert: MusterMachineKept
        expr: max without (reason) (muster_pool_kept_machine) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The autoscaler cannot release {{ $labels.machine }}
          description: The machine keeps costing money. `muster nodes` gives the reason and the command that releases it.
      - alert: MusterJobFailed
        expr: delta(muster_jobs{state="failed"}[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: A job failed
          description: "`muster ps` shows the job and the reason."
      - alert: MusterCheckpointsFailing
        # The value is the age of the last good checkpoint, or -1 if there is none or its age is unknown.
        expr: (time() - muster_job_checkpoint_timestamp_seconds and muster_job_checkpoint_failing == 1) or -(muster_job_checkpoint_failing == 1)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.muster_job }} cannot write checkpoints{{ if ge $value 0.0 }}, and its last good one is {{ $value | humanizeDuration }} old{{ end }}"
          description: "If all of its ranks fail, the job loses the steps since its last good checkpoint. `muster show {{ $labels.muster_job }}` names the cause."
      - alert: MusterJobMakesNoSteps
        expr: min_over_time(muster_job_ranks[30m]) > 0 and muster_job_total_steps > 0 and changes(muster_job_steps[30m]) == 0 and time() - muster_job_submitted_timestamp_seconds > 1800
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.muster_job }} has not completed a step in 30 minutes"
          description: "`muster ps` shows the rank that is blocking it, and `muster stacks {{ $labels.muster_job }}` prints the stack traces of its processes."
      - alert: MusterJobWastesTime
        expr: muster_job_useful_ratio < 0.5 and muster_job_ranks > 0 and time() - muster_job_submitted_timestamp_seconds > 1800
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.muster_job }} spends only {{ $value | humanizePercentage }} of its time on useful steps"
          description: "`muster show {{ $labels.muster_job }}` breaks down the remaining time."

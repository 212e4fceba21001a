image:
  # No image is published. Build deploy/Dockerfile, and push it to your registry.
  repository: muster
  # Default: the chart's appVersion. All workers of a job need the same build, so avoid tags that move.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

tokens:
  # A Secret with a pre-shared token in each of the keys admin, coordinator, worker and viewer. By default, the
  # first install generates one. Set this if you render the chart with `helm template`, as Argo CD does.
  existingSecret: ""

checkpoints:
  # The default location of checkpoints, such as s3://bucket/prefix. Without it, they stay on the workers' disks.
  url: ""
  # A Secret whose keys become variables of the workers, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  existingSecret: ""
  region: ""
  # The URL of an S3-compatible server.
  endpoint: ""

coordinator:
  # 1, 3 or 5. It cannot be changed after the first install.
  replicas: 3
  storage:
    size: 20Gi
    # Default: the cluster's default class.
    className: ""
  # `required` puts each coordinator on its own node; `preferred` also allows smaller clusters.
  antiAffinity: preferred
  resources:
    requests: { cpu: 250m, memory: 512Mi }
  # Keep the coordinators off spot nodes.
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  extraArgs: []
  extraEnv: []

worker:
  replicas: 2
  # GPUs per pod. Use 0 for a cluster without GPUs.
  gpus: 1
  gpuResource: nvidia.com/gpu
  # The number of CPU ranks that a pod can run at once.
  cpuRanks: 1
  # An account in the image, such as `muster`. The worker then runs as root, and starts all jobs under that
  # account, so that they cannot read its key and token. Jobs then bring their own bucket credentials, with
  # `muster submit --secret`. By default, the worker and its jobs run as the image's user.
  jobAccount: ""
  # The time for ranks to finish a step and a checkpoint after SIGTERM. A worker waits at most 600 s.
  terminationGracePeriodSeconds: 660
  # The size of /dev/shm, for PyTorch's data loaders and NCCL. Its contents count as the pod's memory.
  shmSize: 8Gi
  resources:
    requests: { cpu: "1", memory: 4Gi }
  runtimeClassName: ""
  # Gives the workers their node's network interfaces, which some RDMA setups need.
  hostNetwork: false
  # Replaces the container's security context, for example to add IPC_LOCK for RDMA.
  securityContext: {}
  nodeSelector: {}
  # Replaces the default, which prefers a different node for each worker.
  affinity: {}
  tolerations:
    - { key: nvidia.com/gpu, operator: Exists, effect: NoSchedule }
  podAnnotations: {}
  extraArgs: []
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  serviceAccount:
    create: true
    # Default: the name of the workers' Deployment.
    name: ""
    # For bucket credentials without a Secret, such as eks.amazonaws.com/role-arn.
    annotations: {}

# Requires the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
  # The output of `muster coordinator ca`. Either this or insecureSkipVerify is required.
  ca: ""
  insecureSkipVerify: false

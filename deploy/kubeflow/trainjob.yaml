# Runs a PyTorch script with `muster run` under Kubeflow Trainer v2. It needs no Muster cluster.
#
#   kubectl create secret generic muster-run --from-literal=token=$(openssl rand -hex 16)
#   kubectl apply -f deploy/kubeflow/runtime.yaml -f deploy/kubeflow/trainjob.yaml
#
# The `torch` policy sets PET_NNODES, PET_NPROC_PER_NODE, PET_NODE_RANK, PET_MASTER_ADDR and PET_MASTER_PORT, which
# `muster run` reads as torchrun does.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: digits
spec:
  runtimeRef:
    name: muster
  trainer:
    # deploy/Dockerfile on a PyTorch base image, plus your script.
    image: registry.example.com/digits:1
    command: [muster, run, --name=digits, --shards=8, /workspace/pytorch/digits.py]
    numNodes: 2
    resourcesPerNode:
      limits: { cpu: "2", memory: 8Gi } # For a script that uses GPUs, add nvidia.com/gpu.
---
# The first pod keeps the checkpoints here, so that its replacement can resume.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: muster-run
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: { storage: 100Gi }

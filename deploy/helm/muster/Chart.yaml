apiVersion: v2
name: muster
description: A secure Muster cluster for fault-tolerant, elastic distributed training
type: application
version: 0.7.0
appVersion: 0.7.0
# The coordinators take their member ids from the label apps.kubernetes.io/pod-index.
kubeVersion: ">=1.28.0-0"

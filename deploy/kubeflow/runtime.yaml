# The runtime for trainjob.yaml. A namespace that uses it needs a Secret and a volume claim named muster-run.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: ClusterTrainingRuntime
metadata:
  name: muster
  labels:
    trainer.kubeflow.org/framework: torch
spec:
  mlPolicy:
    numNodes: 1
    torch: {}
  template:
    spec:
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels:
                trainer.kubeflow.org/trainjob-ancestor-step: trainer
            spec:
              # A failed pod is replaced under the same index, and rejoins the run. The loss of the first pod
              # fails all pods once.
              backoffLimit: 20
              template:
                spec:
                  restartPolicy: Never
                  enableServiceLinks: false
                  # After SIGTERM, the ranks finish their step and save a checkpoint.
                  terminationGracePeriodSeconds: 300
                  securityContext:
                    fsGroup: 10001
                    fsGroupChangePolicy: OnRootMismatch
                  containers:
                    - name: node
                      image: muster:0.7.0
                      env:
                        - name: MUSTER_TOKEN
                          valueFrom:
                            secretKeyRef: { name: muster-run, key: token }
                        - { name: MUSTER_STATE, value: /state/muster }
                      volumeMounts:
                        - { name: state, mountPath: /state }
                        - { name: shm, mountPath: /dev/shm }
                  volumes:
                    - { name: state, persistentVolumeClaim: { claimName: muster-run } }
                    - { name: shm, emptyDir: { medium: Memory } }

{{- $name := printf "%s-worker" (include "muster.name" .) }}
{{- $component := list . "worker" }}
{{- $values := .Values.worker }}
{{- if and $values.jobAccount .Values.checkpoints.existingSecret }}
{{- fail "checkpoints.existingSecret: with worker.jobAccount, jobs do not inherit the worker's credentials; pass them with `muster submit --secret`" }}
{{- end }}
{{- $resources := deepCopy $values.resources }}
{{- if $values.gpus }}
{{- $resources = merge $resources (dict "limits" (dict $values.gpuResource $values.gpus)) }}
{{- end }}
{{- if $values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "muster.workerAccount" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "muster.labels" $component | nindent 4 }}
  annotations: {{ toJson $values.serviceAccount.annotations }}
---
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "muster.labels" $component | nindent 4 }}
spec:
  replicas: {{ $values.replicas }}
  # An extra pod would wait for a GPU that an old one still holds.
  strategy:
    rollingUpdate: { maxSurge: 0, maxUnavailable: 1 }
  # Gives a new worker time to receive the training state before the next one stops.
  minReadySeconds: 30
  selector:
    matchLabels:
      {{- include "muster.selector" $component | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "muster.labels" $component | nindent 8 }}
      annotations: {{ toJson $values.podAnnotations }}
    spec:
      {{- include "muster.pod" (list . $values) | nindent 6 }}
      serviceAccountName: {{ include "muster.workerAccount" . }}
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "muster.selector" $component | fromYaml)) }}
      {{- $spread := dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $term)) }}
      affinity: {{ toJson ($values.affinity | default (dict "podAntiAffinity" $spread)) }}
      {{- with $values.runtimeClassName }}
      runtimeClassName: {{ quote . }}
      {{- end }}
      {{- if $values.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      # SIGTERM drains the worker, so it needs no preStop hook.
      terminationGracePeriodSeconds: {{ $values.terminationGracePeriodSeconds }}
      containers:
        - name: worker
          {{- include "muster.image" . | nindent 10 }}
          {{- if $values.jobAccount }}
          # An emptyDir is writable by all users, and a root worker refuses to keep its state in such a directory.
          command: [sh, -c, 'chmod u=rwx,go=rx,g-s /var/lib/muster && exec "$0" "$@"', muster]
          {{- else }}
          command: [muster]
          {{- end }}
          args:
            - worker
            - --join={{ include "muster.addresses" . }}
            - --state=/var/lib/muster/worker
            - --unique-name
            - --run-as={{ $values.jobAccount | default "worker" }}
            - --devices={{ $values.cpuRanks }}
            {{- if not $values.gpus }}
            - --gpus=none
            {{- else if eq $values.gpuResource "nvidia.com/gpu" }}
            # A worker that cannot use a listed GPU exits with the reason.
            - --gpus={{ until (int $values.gpus) | join "," }}
            {{- else }}
            - --gpus=all
            {{- end }}
            {{- range $values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: MUSTER_TOKEN
              valueFrom:
                secretKeyRef: { name: {{ include "muster.tokenSecret" . }}, key: worker }
            {{- with .Values.checkpoints.region }}
            - { name: AWS_REGION, value: {{ quote . }} }
            {{- end }}
            {{- with .Values.checkpoints.endpoint }}
            - { name: AWS_ENDPOINT_URL, value: {{ quote . }} }
            {{- end }}
            {{- range $values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- with .Values.checkpoints.existingSecret }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          # There is no liveness probe: a restart would kill the ranks, which keep training without a coordinator.
          readinessProbe:
            exec: { command: [test, -e, /var/lib/muster/worker/ready] }
            periodSeconds: 5
            timeoutSeconds: 3
          resources: {{ toJson $resources }}
          securityContext:
            {{- if $values.securityContext }}
            {{- toYaml $values.securityContext | nindent 12 }}
            {{- else if $values.jobAccount }}
            runAsUser: 0
            runAsGroup: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL], add: [CHOWN, DAC_OVERRIDE, FOWNER, KILL, SETGID, SETUID] }
            {{- else }}
            {{- include "muster.unprivileged" . | nindent 12 }}
            {{- end }}
          volumeMounts:
            - { name: state, mountPath: /var/lib/muster }
            - { name: home, mountPath: /home/muster }
            - { name: tmp, mountPath: /tmp }
            - { name: shm, mountPath: /dev/shm }
            {{- range $values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - { name: state, emptyDir: {} }
        - { name: home, emptyDir: {} }
        - { name: tmp, emptyDir: {} }
        - { name: shm, emptyDir: { medium: Memory, sizeLimit: {{ $values.shmSize }} } }
        {{- range $values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
---
# Evictions take one worker at a time, so the others keep the training state and the checkpoints.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "muster.labels" $component | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "muster.selector" $component | nindent 6 }}

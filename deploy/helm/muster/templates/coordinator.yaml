{{- $name := printf "%s-coordinator" (include "muster.name" .) }}
{{- $component := list . "coordinator" }}
{{- $values := .Values.coordinator }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $founders := dig "metadata" "annotations" "muster/members" (toString $values.replicas) $installed }}
{{- if ne $founders (toString $values.replicas) }}
{{- fail (printf "coordinator.replicas: this cluster was installed with %s coordinators, and the number cannot be changed" $founders) }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "muster.labels" $component | nindent 4 }}
spec:
  clusterIP: None
  # The members must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "muster.selector" $component | nindent 4 }}
  ports:
    - { name: grpc, port: 4600 }
    - { name: https, port: 4680 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "muster.labels" $component | nindent 4 }}
  annotations:
    muster/members: {{ quote $values.replicas }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $values.replicas }}
  ordinals: { start: 1 }
  # A new group forms only once all members are running.
  podManagementPolicy: Parallel
  # Gives a restarted member time to catch up before the next one stops.
  minReadySeconds: 10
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
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "muster.selector" $component | fromYaml)) }}
          {{- if eq $values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{ weight: 100, podAffinityTerm: {{ toJson $term }} }]
          {{- end }}
      containers:
        - name: coordinator
          {{- include "muster.image" . | nindent 10 }}
          # Mounting a volume with fsGroup can make the keys readable by the group, which Muster refuses.
          command: [sh, -c, 'chmod -fR go= /var/lib/muster/coordinator/security; exec "$0" "$@"', muster]
          args:
            - coordinator
            - --data=/var/lib/muster/coordinator
            - --preshared-tokens=/etc/muster/tokens
            - --id=$(MEMBER_ID)
            - --peers={{ include "muster.peers" . }}
            - --listen=0.0.0.0:4600
            - --dashboard=0.0.0.0:4680
            {{- with .Values.checkpoints.url }}
            - {{ printf "--checkpoints=%s" . | quote }}
            {{- end }}
            {{- range $values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: MEMBER_ID
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
            {{- range $values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - { name: grpc, containerPort: 4600 }
            - { name: https, containerPort: 4680 }
          # An empty member fails these probes while it waits for the others.
          startupProbe: { grpc: { port: 4600 }, periodSeconds: 2, failureThreshold: 900 }
          readinessProbe: { grpc: { port: 4600 }, periodSeconds: 5, timeoutSeconds: 3 }
          livenessProbe: { grpc: { port: 4600 }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6 }
          resources: {{ toJson $values.resources }}
          securityContext:
            {{- include "muster.unprivileged" . | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/muster }
            - { name: tokens, mountPath: /etc/muster/tokens, readOnly: true }
            - { name: home, mountPath: /home/muster }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: tokens
          secret: { secretName: {{ include "muster.tokenSecret" . }}, defaultMode: 288 } # 0440
        - { name: home, emptyDir: {} }
        - { name: tmp, emptyDir: {} }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ $values.storage.size }} }
{{- if gt (int $values.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "muster.labels" $component | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "muster.selector" $component | nindent 6 }}
{{- end }}

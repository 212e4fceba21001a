{{/* The prefix of all names. It leaves room for the suffixes of a StatefulSet's pods and revisions. */}}
{{- define "muster.name" -}}
{{- $name := contains "muster" .Release.Name | ternary .Release.Name (printf "%s-muster" .Release.Name) -}}
{{- $name | trunc 40 | trimSuffix "-" -}}
{{- end }}

{{/* The labels that select a component's pods. Takes a list of the root context and the component. */}}
{{- define "muster.selector" -}}
app.kubernetes.io/name: muster
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "muster.labels" -}}
{{ include "muster.selector" . }}
app.kubernetes.io/version: {{ (first .).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- end }}

{{- define "muster.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{- define "muster.tokenSecret" -}}
{{ .Values.tokens.existingSecret | default (printf "%s-tokens" (include "muster.name" .)) }}
{{- end }}

{{- define "muster.workerAccount" -}}
{{- $account := .Values.worker.serviceAccount -}}
{{ $account.name | default ($account.create | ternary (printf "%s-worker" (include "muster.name" .)) "default") }}
{{- end }}

{{/* The coordinators as ID=HOST:PORT, separated by commas. */}}
{{- define "muster.peers" -}}
{{- $service := printf "%s-coordinator" (include "muster.name" .) -}}
{{- range $index := until (int .Values.coordinator.replicas) -}}
{{ if $index }},{{ end }}{{ add1 $index }}={{ $service }}-{{ add1 $index }}.{{ $service }}.{{ $.Release.Namespace }}.svc:4600
{{- end -}}
{{- end }}

{{/* The coordinators as HOST:PORT, separated by commas. */}}
{{- define "muster.addresses" -}}
{{ regexReplaceAll "[0-9]=" (include "muster.peers" .) "" }}
{{- end }}

{{/* The settings that both kinds of pod have. Takes a list of the root context and the component's values. */}}
{{- define "muster.pod" -}}
automountServiceAccountToken: false
# The variables of a Service named muster would start with MUSTER_.
enableServiceLinks: false
imagePullSecrets: {{ toJson (first .).Values.image.pullSecrets }}
nodeSelector: {{ toJson (last .).nodeSelector }}
tolerations: {{ toJson (last .).tolerations }}
securityContext:
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "muster.unprivileged" -}}
runAsNonRoot: true
runAsUser: 10001
runAsGroup: 10001
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: { drop: [ALL] }
{{- end }}

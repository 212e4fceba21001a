{{- $values := .Values.serviceMonitor }}
{{- if $values.enabled }}
{{- $name := include "muster.name" . }}
{{- if not (or $values.ca $values.insecureSkipVerify) }}
{{- fail "serviceMonitor.enabled: set serviceMonitor.ca to the output of `muster coordinator ca`, or set serviceMonitor.insecureSkipVerify" }}
{{- end }}
{{- with $values.ca }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-ca
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "muster.labels" (list $ "monitoring") | nindent 4 }}
data:
  ca.pem: {{ quote . }}
---
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- merge (deepCopy $values.labels) (include "muster.labels" (list . "monitoring") | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "muster.selector" (list . "coordinator") | nindent 6 }}
  endpoints:
    - port: https
      scheme: https
      path: /metrics
      interval: {{ $values.interval }}
      # Keeps Muster's label `job` instead of renaming it to `exported_job`.
      honorLabels: true
      authorization:
        credentials: { name: {{ include "muster.tokenSecret" . }}, key: viewer }
      tlsConfig:
        {{- if $values.ca }}
        # Prometheus connects to pod addresses, but every coordinator's certificate names localhost.
        serverName: localhost
        ca:
          configMap: { name: {{ $name }}-ca, key: ca.pem }
        {{- else }}
        insecureSkipVerify: true
        {{- end }}
{{- end }}

{{- if not .Values.tokens.existingSecret }}
{{- $name := include "muster.tokenSecret" . }}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "muster.labels" (list . "tokens") | nindent 4 }}
  annotations:
    # The coordinators' volumes also outlive the release.
    helm.sh/resource-policy: keep
data:
  {{- range list "admin" "coordinator" "worker" "viewer" }}
  {{ . }}: {{ get $stored . | default (printf "muster-psk.%s" (randAlphaNum 40) | b64enc) }}
  {{- end }}
{{- end }}

apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ include "verdict.labels" . }}
data:
  founders: {{ quote .Values.founders }}
  formUntil: {{ include "verdict.formUntil" . | quote }}
  {{- with lookup "v1" "ConfigMap" .Release.Namespace .Release.Name | dig "data" "guardedSince" "" }}
  # The chart of release 0.2.0 refuses a rollback to itself if this value has changed.
  guardedSince: {{ quote . }}
  {{- end }}
  {{- with (.Values.restore).path }}
  restore: {{ quote . }}
  {{- end }}
  {{- if .Values.members }}
  members: {{ include "verdict.nodes" . | quote }}
  {{- end }}
  {{- range include "verdict.nodes" . | fromJsonArray }}
  node-{{ . }}.toml: |
    {{- include "verdict.config" (list $ .) | nindent 4 }}
  {{- end }}

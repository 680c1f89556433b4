apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ include "verdict.labels" . }}
data:
  founders: {{ quote .Values.founders }}
  formUntil: {{ include "verdict.formUntil" . | quote }}
  guardedSince: {{ include "verdict.guardedSince" . | quote }}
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

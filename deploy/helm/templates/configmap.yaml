{{- if not (or .Values.tlsSecret .Values.insecure) }}
{{- fail "set tlsSecret to a Secret with the certificates (docs/install.md), or insecure=true" }}
{{- end }}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace .Release.Name }}
{{- if and (dig "data" "members" "" $installed) (not .Values.members) }}
{{- fail (printf "members must stay set: the nodes are %s" $installed.data.members) }}
{{- end }}
{{- with dig "data" "founders" "" $installed }}
{{- if ne . (toString $.Values.founders) }}
{{- fail (printf "founders must stay %s, the number that this cluster was formed with: set members" .) }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ include "verdict.labels" . }}
data:
  founders: {{ quote .Values.founders }}
  {{- if .Values.members }}
  members: {{ include "verdict.nodes" . | quote }}
  {{- end }}
  {{- range include "verdict.nodes" . | fromJsonArray }}
  node-{{ . }}.toml: |
    {{- include "verdict.config" (list $ .) | nindent 4 }}
  {{- end }}

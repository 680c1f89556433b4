{{- if not (or .Values.tlsSecret .Values.insecure) }}
{{- fail "set tlsSecret to a Secret with the certificates (docs/install.md), or insecure=true" }}
{{- end }}
{{- with lookup "v1" "ConfigMap" .Release.Namespace .Release.Name | dig "data" "founders" "" }}
{{- if ne . (toString $.Values.founders) }}
{{- fail (printf "founders must stay %s, the number that this cluster was formed with" .) }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ include "verdict.labels" . }}
data:
  founders: {{ quote .Values.founders }}
  {{- range until (int .Values.founders) }}
  node-{{ add1 . }}.toml: |
    {{- include "verdict.config" (list $ (add1 .)) | nindent 4 }}
  {{- end }}

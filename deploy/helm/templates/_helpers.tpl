{{- define "verdict.labels" -}}
{ app.kubernetes.io/name: verdict, app.kubernetes.io/instance: {{ quote .Release.Name }} }
{{- end }}

{{- /* Takes a list: the context, and the number of a node. */}}
{{- define "verdict.address" -}}
{{- $node := last . }}
{{- with first . -}}
{{ .Release.Name }}-{{ $node }}.{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:7401
{{- end }}
{{- end }}

{{- /* Takes the same list. */}}
{{- define "verdict.config" -}}
{{- $node := last . }}
{{- with $context := first . -}}
node = {{ $node }}
cluster = {{ .Values.cluster | default .Release.Name | quote }}
# Below the top of the volume, because the node must own its folder.
data = "/var/lib/verdict/data"
listen = "{{ .Values.listenHost }}:7401"
http = "{{ .Values.listenHost }}:7480"
insecure = {{ .Values.insecure }}
{{ .Values.config }}
{{- if .Values.tlsSecret }}
[tls]
ca = "/etc/verdict/tls/ca.pem"
cert = "/etc/verdict/tls/node-{{ $node }}.pem"
key = "/etc/verdict/tls/node-{{ $node }}.key"
{{- end }}
[nodes]
{{- range until (int .Values.founders) }}
{{ add1 . }} = {{ include "verdict.address" (list $context (add1 .)) | quote }}
{{- end }}
{{- end }}
{{- end }}

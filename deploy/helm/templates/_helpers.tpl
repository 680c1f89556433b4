{{- define "verdict.labels" -}}
{ app.kubernetes.io/name: verdict, app.kubernetes.io/instance: {{ quote .Release.Name }} }
{{- end }}

{{- /* The numbers of the nodes, as a JSON array. */}}
{{- define "verdict.nodes" -}}
{{- $first := .Values.members.first | default 1 | int }}
{{- $last := .Values.members.last | default .Values.founders | int }}
{{- if gt $first $last }}{{ fail "members.first is above members.last" }}{{ end }}
{{- untilStep $first (add1 $last | int) 1 | toJson }}
{{- end }}

{{- define "verdict.addresses" -}}
{{- range $index, $node := include "verdict.nodes" . | fromJsonArray }}
{{- if $index }},{{ end }}{{ include "verdict.address" (list $ $node) }}
{{- end }}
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
{{- if .Values.members }}
join = {{ include "verdict.addresses" . | splitList "," | toJson }}
{{- end }}
{{ .Values.config }}
{{- if .Values.tlsSecret }}
[tls]
ca = "/etc/verdict/tls/ca.pem"
cert = "/etc/verdict/tls/node-{{ $node }}.pem"
key = "/etc/verdict/tls/node-{{ $node }}.key"
{{- end }}
[nodes]
{{- range ternary (include "verdict.nodes" . | fromJsonArray) (list $node) (empty .Values.members) }}
{{ . }} = {{ include "verdict.address" (list $context .) | quote }}
{{- end }}
{{- end }}
{{- end }}

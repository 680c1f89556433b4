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

{{- define "verdict.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 7401
  runAsGroup: 7401
  fsGroup: 7401
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "verdict.container" -}}
image: {{ required "set image to one that you built from deploy/Dockerfile" .Values.image | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{- /* Until when empty pods form a new cluster, in seconds since 1970. */}}
{{- define "verdict.formUntil" -}}
{{- if .Values.members }}0
{{- else if .Values.formUntil }}{{ mustToDate "2006-01-02T15:04:05Z07:00" .Values.formUntil | unixEpoch }}
{{- else if .Release.IsInstall }}{{ now | dateModify "1h" | unixEpoch }}
{{- else }}0
{{- end }}
{{- end }}

{{- /* Empty while the founders are the members. */}}
{{- define "verdict.members" -}}
{{- if .Values.members }}{{ include "verdict.nodes" . }}{{ end }}
{{- end }}

{{- define "verdict.env" -}}
- name: NODE
  valueFrom:
    fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
{{- range .Values.env }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{- define "verdict.mounts" -}}
- { name: data, mountPath: /var/lib/verdict }
- { name: config, mountPath: /etc/verdict/config }
{{- if .Values.tlsSecret }}
- { name: tls, mountPath: /etc/verdict/tls }
{{- end }}
{{- if .Values.filesSecret }}
- { name: files, mountPath: /etc/verdict/files }
{{- end }}
{{- end }}

{{- /* The names that lead to a pod. Those of other pods are left out, so that new members need no restart. */}}
{{- define "verdict.httpHosts" -}}
{{- $release := .Release.Name }}
{{- $hosts := list (print $release "-$(NODE)") }}
{{- range list $release (print $release "-nodes") (print $release "-$(NODE)." $release "-nodes") }}
{{- $short := print . "." $.Release.Namespace }}
{{- $full := print $short ".svc." (trimSuffix "." $.Values.clusterDomain) }}
{{- $hosts = concat $hosts (list . $short (print $short ".svc") $full (print $full ".")) }}
{{- end }}
{{- concat $hosts (.Values.httpHosts | default list) | join "," }}
{{- end }}

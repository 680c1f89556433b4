{{- /* Refuses an installation or an upgrade. A rollback renders nothing, so it has rollback-check.yaml. */}}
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

{{- if (.Values.restore).path }}
  {{- $nodes := include "verdict.nodes" . | fromJsonArray }}
  {{- if or (ne (len $nodes) 1) (le (first $nodes | int) (int .Values.founders)) }}
    {{- fail "a restore creates one node: set members.first and members.last to a number that was never used. To add nodes, empty restore.path" }}
  {{- end }}
  {{- if (.Values.backup).folder }}
    {{- fail "empty backup.folder during a restore, and give it a new name afterwards" }}
  {{- end }}
  {{- if and $installed (not (dig "data" "restore" "" $installed)) }}
    {{- fail "a restore needs all old nodes stopped for good: run helm uninstall first, which keeps the volumes" }}
  {{- end }}
{{- end }}

{{- if and $installed (ne (dig "data" "members" "" $installed) (include "verdict.members" .)) }}
  {{- /* A node that was removed, or never added, is not ready. */}}
  {{- $kept := include "verdict.nodes" . | fromJsonArray | toStrings }}
  {{- range $node := dig "data" "members" (untilStep 1 (add1 .Values.founders | int) 1 | toJson) $installed | fromJsonArray | toStrings }}
    {{- range lookup "v1" "Pod" $.Release.Namespace (printf "%s-%s" $.Release.Name $node) | dig "status" "conditions" list }}
      {{- if and (eq .type "Ready") (eq .status "True") (not (has $node $kept)) }}
        {{- fail (printf "node %s still serves: run `verdict cluster remove` before you take it out of members" $node) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}

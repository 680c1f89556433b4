{{- $scheme := ternary "HTTP" "HTTPS" (empty .Values.tlsSecret) -}}
{{- $nodes := include "verdict.nodes" . | fromJsonArray -}}
{{- $restore := .Values.restore | default dict -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ include "verdict.labels" . }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ len $nodes }}
  ordinals: { start: {{ first $nodes }} }
  # The first pod cannot become ready alone.
  podManagementPolicy: Parallel
  # With Parallel, a rolling update deletes a pod although another is down. restart.sh replaces the pods instead.
  updateStrategy: { type: OnDelete }
  minReadySeconds: 10
  selector:
    matchLabels: {{ include "verdict.labels" . }}
  template:
    metadata:
      labels: {{ include "verdict.labels" . }}
      annotations:
        # Without the addresses in `join`, so that new members need no restart.
        checksum/config: {{ regexReplaceAll "(?m)^join = .*" (include "verdict.config" (list . 1)) "join" | sha256sum | quote }}
        {{- range $key, $value := .Values.podAnnotations }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
    spec:
      {{- include "verdict.pod" . | nindent 6 }}
      {{- with .Values.spreadBy }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ quote . }}
              labelSelector:
                matchLabels: {{ include "verdict.labels" $ }}
      {{- end }}
      initContainers:
      {{- if not $restore.path }}
        - name: bootstrap
          {{- include "verdict.container" . | nindent 10 }}
          command: [sh, -c, {{ .Files.Get "files/bootstrap.sh" | quote }}, bootstrap]
          args: [--config, /etc/verdict/config/node-$(NODE).toml]
          env:
            {{- include "verdict.env" . | nindent 12 }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            {{- include "verdict.mounts" . | nindent 12 }}
      {{- else }}
        - name: restore
          {{- include "verdict.container" . | nindent 10 }}
          command: [sh, -c, {{ .Files.Get "files/restore.sh" | quote }}, restore]
          args:
            - {{ print "/var/lib/verdict-backup/" $restore.path | quote }}
            - --config=/etc/verdict/config/node-$(NODE).toml
            {{- with $restore.stoppedAt }}
            - {{ print "--stopped-at=" . | quote }}
            {{- end }}
            {{- with $restore.skew }}
            - {{ print "--skew=" . | quote }}
            {{- end }}
          env:
            {{- include "verdict.env" . | nindent 12 }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            {{- include "verdict.mounts" . | nindent 12 }}
            - { name: backup, mountPath: /var/lib/verdict-backup, readOnly: true }
      {{- end }}
      containers:
        - name: verdict
          {{- include "verdict.container" . | nindent 10 }}
          args: [serve, --config, /etc/verdict/config/node-$(NODE).toml]
          env:
            {{- include "verdict.env" . | nindent 12 }}
            {{- if not .Values.tlsSecret }}
            - { name: VERDICT_HTTP_HOSTS, value: {{ include "verdict.httpHosts" . | quote }} }
            {{- end }}
          ports:
            - { name: grpc, containerPort: 7401 }
            - { name: web, containerPort: 7480 }
          # The port replies once the node has read its data.
          startupProbe:
            httpGet: { path: /livez, port: web, scheme: {{ $scheme }} }
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: { path: /livez, port: web, scheme: {{ $scheme }} }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: web, scheme: {{ $scheme }} }
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            {{- include "verdict.mounts" . | nindent 12 }}
      volumes:
        - name: config
          configMap: { name: {{ quote .Release.Name }} }
        {{- with .Values.tlsSecret }}
        - name: tls
          secret: { secretName: {{ quote . }}, defaultMode: 0440 }
        {{- end }}
        {{- with .Values.filesSecret }}
        - name: files
          secret: { secretName: {{ quote . }}, defaultMode: 0440 }
        {{- end }}
        {{- if $restore.path }}
        - name: backup
          persistentVolumeClaim:
            claimName: {{ coalesce $restore.claim (.Values.backup).claim (print .Release.Name "-backup") | quote }}
            readOnly: true
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ quote .Values.storage.size }} }

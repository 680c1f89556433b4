{{- $scheme := ternary "HTTP" "HTTPS" (empty .Values.tlsSecret) -}}
{{- $nodes := include "verdict.nodes" . | fromJsonArray -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ include "verdict.labels" . }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ len $nodes }}
  ordinals: { start: {{ first $nodes }} }
  # The first pod cannot become ready alone. Updates still take one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{ include "verdict.labels" . }}
  template:
    metadata:
      labels: {{ include "verdict.labels" . }}
      annotations:
        # Without the addresses in `join`, so that new members restart no pod.
        checksum/config: {{ regexReplaceAll "(?m)^join = .*" (include "verdict.config" (list . 1)) "join" | sha256sum | quote }}
        {{- range $key, $value := .Values.podAnnotations }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- with .Values.spreadBy }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ quote . }}
              labelSelector:
                matchLabels: {{ include "verdict.labels" $ }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7401
        runAsGroup: 7401
        fsGroup: 7401
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: verdict
          image: {{ required "set image to one that you built from deploy/Dockerfile" .Values.image | quote }}
          args: [serve, --config, /etc/verdict/config/node-$(NODE).toml]
          env:
            - name: NODE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
            {{- range .Values.env }}
            - {{ toJson . }}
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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/verdict }
            - { name: config, mountPath: /etc/verdict/config }
            {{- if .Values.tlsSecret }}
            - { name: tls, mountPath: /etc/verdict/tls }
            {{- end }}
            {{- if .Values.filesSecret }}
            - { name: files, mountPath: /etc/verdict/files }
            {{- end }}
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

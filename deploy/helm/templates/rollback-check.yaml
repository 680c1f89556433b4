# Helm runs this before a rollback to this revision, while the ConfigMap is still that of the present one.
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-rollback-check
  labels:
    app.kubernetes.io/name: verdict-rollback-check
    app.kubernetes.io/instance: {{ quote .Release.Name }}
  annotations:
    helm.sh/hook: pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "verdict.pod" . | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: check
      {{- include "verdict.container" . | nindent 6 }}
      command:
        - sh
        - -c
        - |
          refuse() { echo "$1: roll back to the deployed revision, then upgrade with the earlier image or config" >&2; exit 1; }
          [ "$MEMBERS" = {{ include "verdict.members" . | quote }} ] || refuse "the members have changed since that revision"
      env:
        - name: MEMBERS
          valueFrom:
            configMapKeyRef: { name: {{ quote .Release.Name }}, key: members, optional: true }
      resources:
        limits: { cpu: 100m, memory: 32Mi }

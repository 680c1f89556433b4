apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ include "verdict.labels" . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "verdict.labels" . }}

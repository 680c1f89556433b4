apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{ include "verdict.labels" . }}
spec:
  clusterIP: None
  # A node becomes ready only after it has found the others.
  publishNotReadyAddresses: true
  selector: {{ include "verdict.labels" . }}
  ports:
    - { name: grpc, port: 7401, appProtocol: tcp }
    - { name: web, port: 7480 }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ include "verdict.labels" . }}
spec:
  selector: {{ include "verdict.labels" . }}
  ports:
    - { name: grpc, port: 7401, appProtocol: tcp }
    - { name: web, port: 7480 }

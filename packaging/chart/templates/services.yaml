apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "raft.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Members must be able to resolve each other's names before they are ready.
  publishNotReadyAddresses: true
  selector: {{- include "raft.memberLabels" . | nindent 4 }}
  ports:
    - {name: raft, port: 9990}
    - {name: client, port: 2379}
---
# The Service for clients. Unlike the headless Service above, it routes only to members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-client
  labels: {{- include "raft.labels" . | nindent 4 }}
spec:
  selector: {{- include "raft.memberLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}

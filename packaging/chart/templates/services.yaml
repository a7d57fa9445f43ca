apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "raft.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # The members must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {{- include "raft.memberLabels" . | nindent 4 }}
  ports:
    - {name: raft, port: 9990}
    - {name: client, port: 2379}
---
# Unlike the first service, this one leads only to members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-client
  labels: {{- include "raft.labels" . | nindent 4 }}
spec:
  selector: {{- include "raft.memberLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}

{{- if .Values.restore.enabled }}
# The StatefulSet gives this volume to its first pod.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ .Release.Name }}-0
  labels: {{- include "raft.memberLabels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec: {{- include "raft.claim" . | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so each attempt has a name of its own.
  name: {{ .Release.Name }}-restore-{{ .Release.Revision }}
  labels: {{- include "raft.labels" . | nindent 4 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{- include "raft.labels" . | nindent 8 }}
    spec:
      {{- include "raft.pod" . | nindent 6 }}
        - name: data
          persistentVolumeClaim: {claimName: data-{{ .Release.Name }}-0}
      restartPolicy: Never
      containers:
        - name: raft
          {{- include "raft.container" . | nindent 10 }}
          args:
            - backup
            - restore
            - {{ required "a restore needs backup.target" .Values.backup.target | quote }}
            - --data-dir=/var/lib/raft
            - --listen={{ .Release.Name }}-0.{{ .Release.Name }}:9990
            {{- range .Values.restore.arguments }}
            - {{ quote . }}
            {{- end }}
{{- end }}

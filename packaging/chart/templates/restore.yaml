{{- if .Values.restore.enabled }}
# The claim is named so that the StatefulSet later uses this volume for its first pod.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ .Release.Name }}-0
  labels: {{- include "raft.memberLabels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false}
spec: {{- include "raft.claim" . | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # Jobs are immutable, so different values need a different name.
  name: {{ .Release.Name }}-restore-{{ toJson .Values | sha256sum | trunc 6 }}
  labels: {{- include "raft.labels" . | nindent 4 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "raft.labels" . | nindent 8 }}
        app.kubernetes.io/component: restore
    spec:
      {{- include "raft.pod" . | nindent 6 }}
        - name: data
          persistentVolumeClaim: {claimName: data-{{ .Release.Name }}-0}
      restartPolicy: Never
      containers:
        - name: raft
          {{- include "raft.container" . | nindent 10 }}
          resources: {{ toJson .Values.resources }}
          args:
            - backup
            - restore
            - {{ required "restore.enabled requires backup.target to be set" .Values.backup.target | quote }}
            # The other pods may still have their old volumes, and must not serve beside the restored member.
            - --replace-old-cluster
            - --data-dir=/var/lib/raft
            - --listen={{ .Release.Name }}-0{{ include "raft.addressSuffix" . }}
            {{- range .Values.restore.arguments }}
            - {{ quote . }}
            {{- end }}
{{- end }}

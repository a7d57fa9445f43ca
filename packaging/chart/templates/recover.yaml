{{- if .Values.recoverFrom }}
{{- if not (regexMatch (printf "^%s-[0-9]+$" .Release.Name) (toString .Values.recoverFrom)) }}
{{- fail (printf "recoverFrom must be the name of one pod, such as %s-0" .Release.Name) }}
{{- end }}
{{- if or (int .Values.replicas) .Values.restore.enabled }}
{{- fail "recoverFrom needs replicas=0 and restore.enabled=false; to start the members afterward, set recoverFrom to an empty value" }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-recover
  labels: {{- include "raft.labels" . | nindent 4 }}
  annotations:
    # Unlike an ordinary Job, this hook is not repeated by a rollback.
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "raft.labels" . | nindent 8 }}
        app.kubernetes.io/component: recover
    spec:
      {{- include "raft.pod" . | nindent 6 }}
        - name: data
          persistentVolumeClaim: {claimName: data-{{ .Values.recoverFrom }}}
      restartPolicy: Never
      containers:
        - name: raft
          {{- include "raft.container" . | nindent 10 }}
          resources: {{ toJson .Values.resources }}
          args: [backup, recover, /var/lib/raft, --force-new-cluster, --yes]
{{- end }}

{{- /*
Before a change, this Job removes the members that the change will delete. It fails, and so stops the change, if the
cluster would lose its quorum. After the change, it removes the members that it could not remove before, for example
because no member was running.
*/}}
{{- if gt (int (include "raft.replicas" .)) 0 }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-rollout
  labels: {{- include "raft.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,post-upgrade,pre-rollback,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "raft.labels" . | nindent 8 }}
        app.kubernetes.io/component: rollout
    spec:
      {{- include "raft.pod" . | nindent 6 }}
        - {name: data, emptyDir: {}}
      restartPolicy: Never
      containers:
        - name: raft
          {{- include "raft.container" . | nindent 10 }}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {memory: 256Mi}
          # The headless Service also finds the members that are not in the new list.
          args: [member, prepare-rollout, {{ include "raft.members" . | quote }}, "--endpoints={{ .Release.Name }}:9990"]
{{- end }}

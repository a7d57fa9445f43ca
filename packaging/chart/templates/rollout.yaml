{{- /*
Before a change, this Job removes the members that the change will delete, and invites those that it will create. It
fails, and so stops the change, if the cluster would lose its quorum.
*/}}
{{- if gt (int (include "raft.replicas" .)) 0 }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-rollout
  labels: {{- include "raft.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  {{- include "raft.rolloutJob" . | nindent 2 }}
            # The change has not reached the ConfigMap yet. Argo CD also runs this hook before the ConfigMap exists.
            - name: RAFT_PREVIOUS
              valueFrom:
                configMapKeyRef: {name: {{ .Release.Name }}, key: members, optional: true}
          # The headless Service also finds the members that are not in the new list.
          args: [member, prepare-rollout, {{ include "raft.members" . | quote }}, "--endpoints={{ .Release.Name }}:9990"]
{{- end }}
{{- if gt (int (include "raft.replicas" .)) 1 }}
---
# Adds the invited pods that still have a volume from before a scale-down. This cannot be a hook, because with --wait,
# hooks run only after all pods are ready.
apiVersion: batch/v1
kind: Job
metadata:
  # Jobs are immutable and run only once, so each change needs a different name.
  name: {{ .Release.Name }}-join-{{ list .Values .Chart .Release.Revision | toJson | sha256sum | trunc 6 }}
  labels: {{- include "raft.labels" . | nindent 4 }}
spec:
  {{- include "raft.rolloutJob" . | nindent 2 }}
          args: [member, finish-rollout, "--endpoints={{ include "raft.members" . }}"]
{{- end }}

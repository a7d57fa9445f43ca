{{- /* With --reuse-values, a release of chart 0.6.0 has none of these values. */}}
{{- $policy := .Values.networkPolicy | default dict }}
{{- if dig "enabled" true $policy }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "raft.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "raft.memberLabels" . | nindent 6 }}
  # Outgoing connections are not restricted, because the backup can be anywhere.
  policyTypes: [Ingress]
  ingress:
    # The members and the Jobs of this release.
    - ports: [{port: 9990}]
      from:
        - podSelector:
            matchLabels: {{- include "raft.labels" . | nindent 14 }}
    - ports: [{port: 2379}]
      {{- with $policy.clientsFrom }}
      from:
        # For example, `etcdctl --cluster` in a member's pod.
        - podSelector:
            matchLabels: {{- include "raft.labels" $ | nindent 14 }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
    # A policy never blocks the kubelet's probes.
    - ports: [{port: 2381}]
      {{- with $policy.metricsFrom }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}

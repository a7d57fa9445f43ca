{{- if .Values.monitoring.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "raft.labels" . | fromYaml | merge (dict) .Values.monitoring.labels | toJson }}
spec:
  # The alert rules expect the job label to be `raft`.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "raft.memberLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: health
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "raft.labels" . | fromYaml | merge (dict) .Values.monitoring.labels | toJson }}
spec: {{- .Files.Get "alerts.yml" | nindent 2 }}
{{- end }}

{{- if .Values.monitoring.enabled }}
{{- /* The alert rules expect each cluster of a namespace to have its own job, named `raft` or `raft-*`. */}}
{{- $job := ternary "raft" (printf "raft-%s" .Release.Name) (eq .Release.Name "raft") }}
{{- /* Every release installs the rules, so each copy is limited to the targets of its own release. */}}
{{- $rules := .Files.Get "alerts.yml" | fromYaml }}
{{- range $rules.groups }}
{{- range .rules }}
{{- $_ := set . "expr" (printf "(%s) and on (namespace, job) up{namespace=%q, job=%q}" .expr $.Release.Namespace $job) }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "raft.labels" . | fromYaml | merge (dict) .Values.monitoring.labels | toJson }}
spec:
  selector:
    matchLabels: {{- include "raft.memberLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: health
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $job }}}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "raft.labels" . | fromYaml | merge (dict) .Values.monitoring.labels | toJson }}
spec: {{- toYaml $rules | nindent 2 }}
{{- end }}

{{- if lt (int .Values.initialReplicas) 1 }}{{ fail "initialReplicas must be at least 1" }}{{ end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "raft.labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ ternary 0 .Values.replicas .Values.restore.enabled }}
  # Start all pods at once, because no member becomes ready until a quorum is running.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "raft.memberLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "raft.memberLabels" . | nindent 8 }}
    spec:
      {{- include "raft.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 30
      {{- with .Values.spreading.nodeLabel }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ . }}
              labelSelector:
                matchLabels: {{- include "raft.memberLabels" $ | nindent 18 }}
      {{- end }}
      {{- with .Values.spreading.zoneLabel }}
      topologySpreadConstraints:
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "raft.memberLabels" $ | nindent 14 }}
      {{- end }}
      containers:
        - name: raft
          {{- include "raft.container" . | nindent 10 }}
          args:
            - server
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/raft
            - --cluster={{ include "raft.initialMembers" . }}
            - --listen=$(POD_NAME).{{ .Release.Name }}:9990
            - --bind=0.0.0.0:9990
            # Without this flag, anyone who can use kubectl port-forward would have root access.
            - --local-users=none
            - --http=0.0.0.0:2379
            - --client-url=https://$(POD_NAME).{{ .Release.Name }}.{{ .Release.Namespace }}.svc:2379
            - --health=0.0.0.0:9991
            - --cert=/etc/raft/tls.crt
            - --key=/etc/raft/tls.key
            {{- if .Values.tls.clientCertificates }}
            - --client-ca=/etc/raft/ca.crt
            {{- end }}
            {{- with .Values.backup.target }}
            - --backup={{ . }}
            - --backup-retention={{ $.Values.backup.retention }}
            - --backup-interval={{ $.Values.backup.interval | default "1s" }}
            - --if-backup-exists={{ $.Values.backup.ifExists }}
            {{- end }}
          ports:
            - {name: raft, containerPort: 9990}
            - {name: client, containerPort: 2379}
            - {name: health, containerPort: 9991}
          # Allow up to 10 minutes for startup, because the member may have to replay a long log.
          startupProbe:
            httpGet: {path: /livez, port: health}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: health}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: health}
            timeoutSeconds: 5
            periodSeconds: 5
  volumeClaimTemplates:
    - metadata:
        name: data
      spec: {{- include "raft.claim" . | nindent 8 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "raft.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "raft.memberLabels" . | nindent 6 }}

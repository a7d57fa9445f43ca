{{- $replicas := int (include "raft.replicas" .) }}
{{- if not (regexMatch "^([013-9]|[1-9][0-9]+)$" (toString .Values.replicas)) }}
{{- fail "replicas must be 0, 1, or at least 3. Two members would lose their quorum whenever one of them restarts" }}
{{- end }}
{{- if and .Values.backup.target (not (regexMatch "^(wait|start-empty:.+)$" (toString .Values.backup.ifExists))) }}
{{- fail "backup.ifExists must be wait or start-empty:ID,ID; set backup.ifExists=wait, and use restore.enabled=true when you need to restore the backup" }}
{{- end }}
{{- if not (has (lower (toString (dig "RAFT_FORCE_NEW_CLUSTER" "" .Values.env))) (list "false" "0" "no" "off" "")) }}
{{- fail "env.RAFT_FORCE_NEW_CLUSTER would make each pod a cluster of its own; remove it, and name one pod in recoverFrom" }}
{{- end }}
{{- include "raft.checkStorage" . }}
{{- include "raft.checkReinstall" . }}
{{- if include "raft.members" . }}
# The list is not part of the pod template, so that scaling does not restart the members that stay. It is kept while
# replicas is 0, because the rollout hook compares the next list with it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "raft.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false}
data:
  members: {{ include "raft.members" . | quote }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "raft.labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ $replicas }}
  # Start all pods at once, because no member becomes ready until a quorum is running.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "raft.memberLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "raft.memberLabels" . | nindent 8 }}
    spec:
      {{- include "raft.pod" . | nindent 6 }}
              - secret: {name: {{ .Values.tls.secretName | default (printf "%s-tls" .Release.Name) }}}
              - secret:
                  name: {{ include "raft.rootPasswordSecretName" . }}
                  items: [{key: password, path: root-password}]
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
            - name: MEMBERS
              valueFrom:
                configMapKeyRef: {name: {{ .Release.Name }}, key: members}
            # These variables make `raft` and `etcdctl` work without flags under `kubectl exec`.
            - {name: RAFT_ENDPOINTS, value: "127.0.0.1:9990"}
            - {name: ETCDCTL_ENDPOINTS, value: "https://localhost:2379"}
            - {name: ETCDCTL_CACERT, value: /etc/raft/ca.crt}
            {{- if .Values.tls.clientCertificates }}
            - {name: ETCDCTL_CERT, value: /etc/raft/tls.crt}
            - {name: ETCDCTL_KEY, value: /etc/raft/tls.key}
            {{- end }}
            - {name: ETCDCTL_USER, value: root}
            - name: ETCDCTL_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ include "raft.rootPasswordSecretName" . }}, key: password}
          resources: {{ toJson .Values.resources }}
          args:
            - server
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/raft
            - --cluster=$(MEMBERS)
            - --cluster-state=new
            - --listen=$(POD_NAME){{ include "raft.addressSuffix" . }}
            - --bind=0.0.0.0:9990
            # Without this flag, anyone who can use kubectl port-forward would have root access.
            - --local-users=none
            - --root-password-file=/etc/raft/root-password
            - --http=0.0.0.0:2379
            - --client-url=https://$(POD_NAME).{{ .Release.Name }}.{{ .Release.Namespace }}.svc:2379
            - --health=0.0.0.0:2381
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
            - {name: health, containerPort: 2381}
          # Allow up to 10 minutes for startup, because the member may have to replay a long log.
          startupProbe:
            httpGet: {path: /livez, port: health}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: health}
            timeoutSeconds: 5
            failureThreshold: 6
          # Kubernetes stops the next pod as soon as this one is ready, so it must be connected to all others by then.
          readinessProbe:
            httpGet: {path: "/readyz?rollout", port: health}
            timeoutSeconds: 5
            periodSeconds: 2
          {{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
          # Keep serving until the Service has stopped sending new connections here.
          lifecycle:
            preStop:
              sleep: {seconds: 3}
          {{- end }}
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
  # Unlike maxUnavailable, this still counts the members that `kubectl scale` has stopped without removing them.
  minAvailable: {{ max 0 (sub $replicas 1) }}
  selector:
    matchLabels: {{- include "raft.memberLabels" . | nindent 6 }}

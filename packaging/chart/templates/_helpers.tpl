{{- define "raft.labels" -}}
app.kubernetes.io/name: raft
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* The pods of Jobs have another component label, so no Service routes traffic to them. */}}
{{- define "raft.memberLabels" -}}
{{ include "raft.labels" . }}
app.kubernetes.io/component: member
{{- end }}

{{/* The number of member pods that should run. */}}
{{- define "raft.replicas" -}}
{{ ternary 0 (int .Values.replicas) .Values.restore.enabled }}
{{- end }}

{{- define "raft.rootPasswordSecretName" -}}
{{ .Values.auth.rootPasswordSecretName | default (printf "%s-root" .Release.Name) }}
{{- end }}

{{/*
Not empty if the members have names in the headless Service, as in every release that chart 0.6.0 has installed. Such a
release keeps these addresses, because they are recorded in its log. If a tool without `lookup` tries to change them,
the rollout hook fails.
*/}}
{{- define "raft.hasHeadlessAddresses" -}}
{{- $members := dig "data" "members" "" (lookup "v1" "ConfigMap" .Release.Namespace .Release.Name) }}
{{- if or .Values.headlessAddresses (contains (printf ".%s:" .Release.Name) $members) }}true{{ end }}
{{- end }}

{{/* A member's address is the name of its pod, followed by this suffix. */}}
{{- define "raft.addressSuffix" -}}
{{ if include "raft.hasHeadlessAddresses" . }}.{{ .Release.Name }}{{ else }}-peer{{ end }}:9990
{{- end }}

{{/* The addresses of the members. A restore creates a cluster of the first pod alone. */}}
{{- define "raft.members" -}}
{{- $suffix := include "raft.addressSuffix" . }}
{{- range $pod := until (ternary 1 (int .Values.replicas) .Values.restore.enabled) }}{{ if $pod }},{{ end }}{{ $.Release.Name }}-{{ $pod }}{{ $suffix }}{{ end }}
{{- end }}

{{- define "raft.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.storage.className }}
storageClassName: {{ . }}
{{- end }}
resources:
  requests: {storage: {{ .Values.storage.size }}}
{{- end }}

{{/* Pod settings shared by the members and the Jobs. It ends with the list of Secrets, so a caller can add more. */}}
{{- define "raft.pod" -}}
# Service links would add variables such as RAFT_CLIENT_PORT, which look like misspelled settings.
enableServiceLinks: false
automountServiceAccountToken: false
serviceAccountName: {{ .Values.serviceAccountName | default "default" }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
volumes:
  - {name: tmp, emptyDir: {}}
  - name: secrets
    projected:
      defaultMode: 0440
      sources:
        - secret: {name: {{ .Values.secretName | default .Release.Name }}}
        {{- with .Values.backup.credentialsSecretName }}
        - secret: {name: {{ . }}}
        {{- end }}
        {{- with .Values.backup.keySecretName }}
        - secret: {name: {{ . }}}
        {{- end }}
{{- end }}

{{/* Container settings shared by the members and the Jobs. It ends with the variables, so a caller can add more. */}}
{{- define "raft.container" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
command: [raft]
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
volumeMounts:
  - {name: data, mountPath: /var/lib/raft}
  - {name: tmp, mountPath: /var/tmp}
  - {name: secrets, mountPath: /etc/raft, readOnly: true}
{{- with .Values.backup.variablesSecretName }}
envFrom:
  - secretRef: {name: {{ . }}}
{{- end }}
env:
  - name: POD_NAME
    valueFrom:
      fieldRef: {fieldPath: metadata.name}
  - {name: RAFT_SECRET_FILE, value: /etc/raft/secret}
  - {name: TMPDIR, value: /var/tmp}
  {{- if .Values.backup.credentialsSecretName }}
  - {name: AWS_SHARED_CREDENTIALS_FILE, value: /etc/raft/credentials}
  {{- end }}
  {{- if .Values.backup.keySecretName }}
  - {name: RAFT_BACKUP_KEY, value: /etc/raft/backup.key}
  {{- end }}
  {{- range $name, $value := .Values.env }}
  - {name: {{ $name }}, value: {{ quote $value }}}
  {{- end }}
{{- end }}

{{/* The spec of a Job that runs a member command. It ends with the variables, so a caller can add more. */}}
{{- define "raft.rolloutJob" -}}
template:
  metadata:
    labels:
      {{- include "raft.labels" . | nindent 6 }}
      app.kubernetes.io/component: rollout
  spec:
    {{- include "raft.pod" . | nindent 4 }}
      - {name: data, emptyDir: {}}
    restartPolicy: Never
    terminationGracePeriodSeconds: 1
    containers:
      - name: raft
        resources:
          requests: {cpu: 10m, memory: 64Mi}
          limits: {memory: 256Mi}
        {{- include "raft.container" . | nindent 8 }}
{{- end }}

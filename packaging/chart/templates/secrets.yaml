{{- /*
The Secrets are generated only once. Like the volumes, they are kept when the release is uninstalled. A tool that renders
the chart without access to the cluster generates new ones each time, so they are immutable: such a change must fail.
*/}}
{{- $name := .Release.Name }}
{{- $namespace := .Release.Namespace }}
{{- if not .Values.secretName }}
{{- $old := lookup "v1" "Secret" $namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "raft.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
immutable: true
data: {{ $old.data | default (dict "secret" (randAlphaNum 32 | b64enc)) | toJson }}
{{- end }}
{{- if not .Values.auth.rootPasswordSecretName }}
{{- $old := lookup "v1" "Secret" $namespace (printf "%s-root" $name) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-root
  labels: {{- include "raft.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
immutable: true
data: {{ $old.data | default (dict "password" (randAlphaNum 24 | b64enc)) | toJson }}
{{- end }}
{{- if not .Values.tls.secretName }}
{{- if .Values.tls.clientCertificates }}{{ fail "tls.clientCertificates requires tls.secretName, which must name a Secret with the CA that issues the client certificates" }}{{ end }}
{{- $old := lookup "v1" "Secret" $namespace (printf "%s-tls" $name) }}
{{- $hosts := list "localhost" }}
{{- range $service := list (printf "%s-client" $name) (printf "*.%s" $name) }}
{{- $hosts = concat $hosts (list $service (printf "%s.%s" $service $namespace) (printf "%s.%s.svc" $service $namespace) (printf "%s.%s.svc.cluster.local" $service $namespace)) }}
{{- end }}
{{- $ca := genCA (printf "%s-ca" $name) 3650 }}
{{- $own := genSignedCert $name (list "127.0.0.1") $hosts 3650 $ca }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}-tls
  labels: {{- include "raft.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
immutable: true
data: {{ $old.data | default (dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $own.Cert) "tls.key" (b64enc $own.Key)) | toJson }}
{{- end }}

{{/*
Explains a change that Kubernetes would reject, before any hook runs. No safety depends on this, because Argo CD and
rollbacks skip `lookup`.
*/}}
{{- define "raft.checkStorage" -}}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- if $set }}
{{- $claim := (first $set.spec.volumeClaimTemplates).spec }}
{{- $size := toString $claim.resources.requests.storage }}
{{- if or (ne $size (toString .Values.storage.size)) (ne (default "" $claim.storageClassName) .Values.storage.className) }}
{{- fail (printf "Kubernetes cannot change the storage of a StatefulSet, which has storage.size=%s and storage.className=%s; see \"Grow the volumes\" in the guide" $size (default "" $claim.storageClassName)) }}
{{- end }}
{{- end }}
{{- end }}

{{/*
`helm install` is the one change that does not run the rollout hook, but it always supports `lookup`. This applies the
hook's rule for a stopped cluster to the volumes of an uninstalled release.
*/}}
{{- define "raft.checkReinstall" -}}
{{- $previous := dig "data" "members" "" (lookup "v1" "ConfigMap" .Release.Namespace .Release.Name) }}
{{- if and .Release.IsInstall (int (include "raft.replicas" .)) $previous (ne $previous (include "raft.members" .)) }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
{{- if regexMatch (printf "^data-%s-[0-9]+$" $.Release.Name) .metadata.name }}
{{- fail (printf "%s is left from an earlier release; install with replicas=%d and then scale, or delete its claims" .metadata.name (len (splitList "," $previous))) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/*
Fails if the existing volumes do not fit the values. This runs before any hook, but only if the tool that renders the
chart can read the cluster.
*/}}
{{- define "raft.checkVolumes" -}}
{{- $replicas := int (include "raft.replicas" .) }}
{{- $used := list }}
{{- $unused := list }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
{{- $ordinal := trimPrefix (printf "data-%s-" $.Release.Name) .metadata.name }}
{{- if and (regexMatch "^[0-9]+$" $ordinal) (not .metadata.deletionTimestamp) }}
{{- if lt (int $ordinal) (max 1 $replicas) }}
{{- $used = append $used .metadata.name }}
{{- else }}
{{- $unused = append $unused .metadata.name }}
{{- end }}
{{- end }}
{{- end }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}

{{- if and .Values.restore.enabled $unused }}
{{- fail (printf "a restore needs empty volumes for all members, or the old cluster would come back; delete %s" (join ", " $unused)) }}
{{- end }}

{{- /* The member that forces a new cluster can check only the pods that are running for data. */}}
{{- $force := lower (toString (dig "RAFT_FORCE_NEW_CLUSTER" "false" .Values.env)) }}
{{- if and $replicas (not (has $force (list "false" "0" "no" "off" ""))) (or $unused (eq $replicas 1)) }}
{{- fail "to force a new cluster, use as many replicas as the old cluster had, and delete the volumes of all members but one" }}
{{- end }}

{{- /* No member is running that could say which volumes have data, and a claim that exists may be empty. */}}
{{- $isRunning := and $set (gt (int $set.spec.replicas) 0) }}
{{- if and $replicas $unused (not $isRunning) (or (not $used) (ge (len $unused) $replicas)) }}
{{- fail (printf "this may start an empty cluster while the data is in %s; raise replicas, or delete those claims" (join ", " $unused)) }}
{{- end }}

{{- if $set }}
{{- $claim := (first $set.spec.volumeClaimTemplates).spec }}
{{- $size := toString $claim.resources.requests.storage }}
{{- if or (ne $size (toString .Values.storage.size)) (ne (default "" $claim.storageClassName) .Values.storage.className) }}
{{- fail (printf "Kubernetes cannot change the storage of a StatefulSet, which has storage.size=%s and storage.className=%s; see \"Grow the volumes\" in the guide" $size (default "" $claim.storageClassName)) }}
{{- end }}
{{- end }}
{{- end }}

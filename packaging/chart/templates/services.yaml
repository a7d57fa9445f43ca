apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "raft.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # The rollout hook, and members with headless addresses, must find pods that are not ready.
  publishNotReadyAddresses: true
  selector: {{- include "raft.memberLabels" . | nindent 4 }}
  ports:
    - {name: raft, port: 9990}
    - {name: client, port: 2379}
---
# The Service for clients. Unlike the headless Service above, it routes only to members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-client
  labels: {{- include "raft.labels" . | nindent 4 }}
spec:
  selector: {{- include "raft.memberLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
{{- /*
Members accept a restarted peer only after they have reached it at its address. In the headless Service, DNS returns the
pod's old IP address for typically 30 s, so each pod gets a Service whose IP address outlives the pod.

A Service exists only while its pod should run. The rollout hook can then tell that a member is stopped, even on a
network that drops the packets for a Service without endpoints. The name is not simply that of the pod, because a
headless address such as raft-0.raft would find the Service raft-0 in the namespace raft from any other namespace.
*/}}
{{- if not (include "raft.hasHeadlessAddresses" .) }}
{{- range $pod := until (int (include "raft.replicas" .)) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $pod }}-peer
  labels: {{- include "raft.labels" $ | nindent 4 }}
spec:
  # Members must be able to reach each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "raft.memberLabels" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-{{ $pod }}
  ports:
    - {name: raft, port: 9990}
{{- end }}
{{- end }}

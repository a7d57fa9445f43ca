# See docs/operate/kubernetes.md for how to install, scale, repair and restore the cluster.

image:
  # Build the image with packaging/build-image, and push it to your registry.
  repository: raft
  # Defaults to the chart's appVersion.
  tag: ""
  pullSecrets: []

# Number of members, usually 1, 3 or 5. Members are added and removed when this value changes.
# With 0, all members stop and keep their data.
replicas: 3

# If true, members have addresses such as raft-0.raft instead of one Service each, and DNS delays every restarted pod.
# Set this only for a release that was installed with chart 0.6.0, and only if your tool lacks Helm's `lookup`, as
# Argo CD does. The addresses of an existing release cannot change.
headlessAddresses: false

storage:
  # Size of each member's volume. The storage quota defaults to a fifth of this size.
  size: 20Gi
  className: ""

resources:
  requests: {cpu: 500m, memory: 1Gi}
  # The cache uses a fifth of the memory limit, and clients up to half. 1Gi serves 9,000 clients with a
  # watch and a lease each, or 7,000 with TLS.
  limits: {memory: 1Gi}

# Name of an existing Secret that contains the cluster secret under the key `secret`. If empty, one is generated.
secretName: ""

auth:
  # Name of an existing Secret that contains the password of the user root under the key `password`. If empty, one is
  # generated. Authentication is always enabled.
  rootPasswordSecretName: ""

tls:
  # Name of an existing Secret with tls.crt, tls.key and ca.crt for the client port. If empty, one is generated.
  secretName: ""
  # If true, every client needs a certificate that is signed by ca.crt.
  clientCertificates: false

backup:
  # Set this to s3://BUCKET/PREFIX to enable the continuous backup. To turn it off again, set this to "off", not "".
  target: ""
  retention: 2d
  # How often new changes are uploaded. A restore may lack this much.
  interval: 1s
  # What the members do if all their volumes are empty and the target contains a backup: wait for `restore.enabled`,
  # or start-empty:ID,ID to ignore the backups with these IDs.
  ifExists: wait
  # Name of a Secret with environment variables for S3, such as AWS_ACCESS_KEY_ID.
  # If empty, the role of the service account is used.
  variablesSecretName: ""
  # Name of a Secret with a file `credentials` in the format of ~/.aws/credentials. Unlike variables, it can be changed
  # without restarting the pods. It is ignored if the variables include AWS_ACCESS_KEY_ID.
  credentialsSecretName: ""
  # Name of a Secret that contains the backup encryption key as `backup.key`. Create a key with `raft backup keygen`.
  keySecretName: ""

restore:
  # If true, no members run. Instead, a Job restores the backup to a new volume for the first member. Use this after
  # the loss of all volumes, or to return to an earlier point in time.
  enabled: false
  # Extra arguments for `raft backup restore`, for example ["--to-time=10m ago", "--backup-id=6014db3d03434c2a"]
  arguments: []

# The name of one pod, such as raft-0. With replicas=0, a Job makes that pod the only member of a new cluster. Use this
# after the loss of most volumes.
recoverFrom: ""

spreading:
  # Node label for required anti-affinity: no two members run on nodes that have the same value of this label.
  # Set it to "" if your Kubernetes cluster has only one node.
  nodeLabel: kubernetes.io/hostname
  # Node label for zones. Members are spread across the zones on a best-effort basis.
  zoneLabel: topology.kubernetes.io/zone

networkPolicy:
  # Creates a NetworkPolicy that opens the peer port only to the pods of this release. Turn it off if your network hides
  # the source address of connections through a Service, as kube-proxy does with masqueradeAll.
  enabled: true
  # Who may connect to the client port and to the metrics port, in the format of a NetworkPolicy's `from`, for example
  # [{podSelector: {matchLabels: {app: shop}}}]. An empty list allows everyone.
  clientsFrom: []
  metricsFrom: []

monitoring:
  # Creates a PodMonitor and alert rules. Requires the Prometheus Operator.
  enabled: false
  labels: {}

# Additional environment variables with string values, such as RAFT_QUOTA: "8GiB". See `raft server --help`.
env: {}
serviceAccountName: ""
nodeSelector: {}
tolerations: []

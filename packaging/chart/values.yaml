# docs/operate/kubernetes.md says how to install, grow, shrink, repair and restore the cluster.

image:
  # Build it with packaging/build-image, and push it to your registry.
  repository: raft
  # The default is the version of the chart.
  tag: ""
  pullSecrets: []

# Number of pods. A new pod waits for `raft member add`. Remove a member before its pod.
replicas: 3
# Number of the pods that create the cluster, when all of them have empty volumes. With 1, run `raft member init` once.
initialReplicas: 3

storage:
  # The default quota is a third of this.
  size: 20Gi
  className: ""

resources:
  requests: {cpu: 500m, memory: 1Gi}
  # The cache takes a fifth of the limit.
  limits: {memory: 1Gi}

# A Secret with the key `secret`, which the members share. The default is a generated one.
secretName: ""

tls:
  # A Secret with tls.crt, tls.key and ca.crt for the client port. The default is a generated one.
  secretName: ""
  # Whether each client needs a certificate of ca.crt. Otherwise it needs a password.
  clientCertificates: false

backup:
  # s3://BUCKET/PREFIX turns the continuous backup on.
  target: ""
  retention: 2d
  # A Secret with variables such as AWS_ACCESS_KEY_ID. Without one, the role of the service account is used.
  variablesSecretName: ""
  # A Secret with the key `backup.key`, from `raft backup keygen`.
  keySecretName: ""

restore:
  # Runs no members, but a Job that restores the backup to a new volume for the first one.
  enabled: false
  # For example: ["--to-time=10m ago", "--backup-id=6014db3d03434c2a"]
  arguments: []

spreading:
  # No two members share a value of this label of the nodes. Empty for a cluster with one node.
  nodeLabel: kubernetes.io/hostname
  # The members are spread over the values of this one, as far as possible.
  zoneLabel: topology.kubernetes.io/zone

monitoring:
  # Creates a PodMonitor and the alerts. They need the Prometheus Operator.
  enabled: false
  labels: {}

# Further settings as texts, such as RAFT_QUOTA: "8GiB". `raft server --help` lists them.
env: {}
serviceAccountName: ""
nodeSelector: {}
tolerations: []

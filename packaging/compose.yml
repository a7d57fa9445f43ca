# A three-member cluster on one machine, configured with etcd's environment variables and a continuous backup.
# See docs/operate/containers.md. To start it:
#
#   packaging/build-image
#   docker compose -f packaging/compose.yml up -d
#
# The web console is at http://localhost:2379. As in etcd, anyone who can reach a client port has full access until
# you run `etcdctl auth enable`.
name: raft

x-member: &member
  image: raft:0.7.0
  restart: unless-stopped
  user: "65532:65532"
  read_only: true
  # Temporary space for `raft backup verify`. For a large backup, pass a directory on disk with --temp-dir.
  tmpfs: [/tmp, /var/tmp]
  cap_drop: [ALL]
  healthcheck:
    test: [CMD, etcdctl, endpoint, health]
    interval: 10s

x-settings: &settings
  ETCD_DATA_DIR: /var/lib/etcd
  ETCD_INITIAL_CLUSTER: a=http://a:2380,b=http://b:2380,c=http://c:2380
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  # Protects against DNS rebinding. Add any other host name that browsers or clients of the JSON API use.
  ETCD_HOST_WHITELIST: localhost,127.0.0.1,a,b,c
  # This volume is lost if the machine fails. In production, use s3://BUCKET/PREFIX and set the AWS_* variables.
  RAFT_BACKUP: /var/backups/raft
  # Passed through from your shell. Without it, any container on this network can act as a member, even if
  # authentication is enabled. With it, each member's console also shows the load of all members.
  RAFT_SECRET:

services:
  a:
    <<: *member
    environment:
      <<: *settings
      ETCD_NAME: a
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://a:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://a:2379
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["data-a:/var/lib/etcd", "backup:/var/backups/raft"]
  b:
    <<: *member
    environment:
      <<: *settings
      ETCD_NAME: b
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://b:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://b:2379
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["data-b:/var/lib/etcd", "backup:/var/backups/raft"]
  c:
    <<: *member
    environment:
      <<: *settings
      ETCD_NAME: c
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://c:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://c:2379
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["data-c:/var/lib/etcd", "backup:/var/backups/raft"]

volumes:
  data-a:
  data-b:
  data-c:
  backup:

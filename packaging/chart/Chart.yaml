apiVersion: v2
name: raft
description: A replicated key-value store that is compatible with the etcd API
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.27.0-0"

// Package kubernetes keeps the package whose tests compat/kubernetes-storage runs in go.mod.
package kubernetes

import (
	_ "k8s.io/apiserver/pkg/storage/etcd3"
	_ "k8s.io/apiserver/pkg/storage/etcd3/testserver"
)

// Package kubernetes exists only to keep the packages that `compat/run kubernetes-storage` tests in
// go.mod.
package kubernetes

import (
	_ "k8s.io/apiserver/pkg/storage/etcd3"
	_ "k8s.io/apiserver/pkg/storage/etcd3/testserver"
)

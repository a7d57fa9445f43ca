//go:build tools

package suites

// These imports keep what etcd's tests need in go.mod.
import (
	_ "go.etcd.io/etcd/tests/v3/common"
	_ "go.etcd.io/etcd/tests/v3/e2e"
)

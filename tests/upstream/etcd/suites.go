//go:build e2e

// Package etcd only makes `go mod tidy` keep the modules that etcd's test suites need.
package etcd

import (
	_ "go.etcd.io/etcd/tests/v3/common"
	_ "go.etcd.io/etcd/tests/v3/e2e"
)

apiVersion: v2
name: kvnode
description: A cluster of kvnode, a key-value store with etcd's API
type: application
version: 0.10.0
appVersion: "0.10.0"
kubeVersion: ">=1.25.0-0"

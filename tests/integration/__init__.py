"""Tests of one package that start a server: a node, a cluster, etcd or S3. Ordered by package."""

"""Starts and observes real servers: nodes, clusters, etcd and S3."""

"""Sends the same requests to kvnode and to etcd, and compares the responses."""

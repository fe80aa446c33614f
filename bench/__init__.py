"""Compares kvnode with etcd on this machine. See __main__.py."""

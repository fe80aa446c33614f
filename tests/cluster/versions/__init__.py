"""Upgrades between versions of kvnode, and the move from etcd."""

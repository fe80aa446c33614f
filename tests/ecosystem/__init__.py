"""Runs other people's etcd clients and programs, and kvnode's bindings, against real servers."""

"""Benchmarks of kvnode. `python -m bench.table` runs the comparisons with etcd."""

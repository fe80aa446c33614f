"""Reads and writes etcd's bbolt files, and converts their buckets. Python: etcd_files."""

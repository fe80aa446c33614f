"""Reads and writes etcd's bbolt files, and converts between their buckets and the database."""

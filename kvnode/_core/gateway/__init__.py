"""A gateway's per-request work: proposals, reads, responses and etcd's most frequent methods."""

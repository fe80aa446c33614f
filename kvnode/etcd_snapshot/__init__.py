"""Opens and checks a snapshot in etcd's format, for a node and for the tools."""

"""The tests of kvnode/etcd_files/ that need no server."""

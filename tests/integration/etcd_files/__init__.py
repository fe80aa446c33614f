"""The tests of kvnode/etcd_files/ that start a server."""

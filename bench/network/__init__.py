"""`make bench-network`: kvnode and etcd in zones and regions, and under network faults."""

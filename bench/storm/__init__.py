"""`make bench-storm`: runs the workloads of large installations on kvnode and on etcd."""

"""The Python client and the command line, against kvnode and etcd."""

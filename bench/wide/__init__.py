"""The wide comparison: every operation through every interface, against etcd and its tools."""

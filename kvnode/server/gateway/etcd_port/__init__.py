"""The ports for etcd's clients, which speak gRPC and HTTP."""

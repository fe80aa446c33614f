"""`make test-upstream`: the tests that etcd and Kubernetes have written, run against a server.

etcd/ and kubernetes/ pin their Go modules. expected_failures.toml lists the tests that fail.
"""

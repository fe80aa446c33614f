"""The parts of etcd's v3 API that are written in Python: infrequent RPCs, HTTP pages and JSON.

The frequent services (KV, Watch, Lease) are in `_core`. Start with `rpc_table`, which lists all
RPCs, and `routes`, which maps them to `handlers`. `node` is the handlers' interface to the gateway.
"""

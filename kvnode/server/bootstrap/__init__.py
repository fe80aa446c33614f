"""How a node gets its data directory and its identity, before its processes start.

The *initial members* are those with which a cluster is bootstrapped (--initial-cluster). The
*bootstrap record* is a Kubernetes ConfigMap that outlives all volumes. It says that a cluster was
bootstrapped, and which data directory has acquired each initial member's ID. The *metadata files*
are the small files beside the WAL and the database, such as the identity.

Start with `data_directory` and `identity`. Read `auto_join` next, for nodes that join or replace
themselves without an operator.
"""

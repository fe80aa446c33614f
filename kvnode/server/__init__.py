"""A node: the supervisor, and a folder for each of its processes."""

from kvnode.base.extras import need, need_node_extensions

need_node_extensions()
need("server", "uvloop", "a node")
need("server", "lmdb", "a node")

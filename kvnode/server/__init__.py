"""A node: a folder for each of its processes, and the modules that they share.

The copier is a single module. `bootstrap` prepares a data directory, `offline` works on that of a
stopped node, and `dev` runs several nodes on one machine.
"""

import sys

from kvnode.base import typed_modules
from kvnode.base.extras import need, need_node_extensions

need_node_extensions()
need("server", "uvloop", "a node")
need("server", "lmdb", "a node")

# This comes before the first import of a typed module, because a process can't mix both forms.
if typed_modules.runs_from_source():
    sys.meta_path.insert(0, typed_modules.SourceFinder())

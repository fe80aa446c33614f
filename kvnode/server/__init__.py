"""A node: a folder for each of its processes, and the modules that they share.

    supervisor   starts the other processes, and restarts them
    gateway      serves the clients
    consensus    runs Raft, and writes the WAL
    applier      executes the committed entries, and writes the database
    relay        adds TLS to the connections between members
    copier       writes one copy of the database, and exits (a single module)

`bootstrap` prepares a data directory, `offline` works on that of a stopped node, and `dev` runs
several nodes on one machine.

Start with docs/internals/processes.md and supervisor/supervisor.py. Words that all processes use,
such as turn, memtable, flush, generation, quarantine and format, are in docs/reference/glossary.md.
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

"""The storage engine: it applies committed Raft entries to the keys, and reads them at a revision.

It is written in Cython, and has no sockets and no event loop. A node's processes call it: the
applier to write, the gateways to read, and consensus for the WAL. From the top down:

    state     the state machine, which applies entries and remembers their outcomes
    auth      users, roles, tokens and permission checks
    lease     leases, their owners and their expiry
    txn       Put, DeleteRange, Txn and Publish, and the budget that bounds their work
    mvcc      the versions of keys, the index that finds them, and Range
    storage   sorted maps in LMDB, with memtables in front of them
    wal       the WAL's record format, and the thread that writes it
    codec     etcd's protobuf messages, and the batches that Raft entries hold
    bytes     buffers, bounded readers and CRC32C
    shared    codes, counters, metrics and the work clock

A folder imports only from `base`, and from the folders below it in LAYERS (tools/layers.py). The
client and the tools use the last three too. kvnode/storage manages the engine's files.

Each folder's docstring defines its terms. For stamp, session, outcome, memtable, flush, garbage
collection (GC) and the like, see docs/reference/glossary.md.

Read mvcc/__init__.py first. Then follow a put from state/machine.pyx through state/requests.pyx to
txn/writer.pyx, and a read through mvcc/ranges.pyx. docs/internals/storage.md explains the layout.
"""

"""The store: sorted maps with transactions, in LMDB and in the memtables in front of it.

- A *tree* is one of the store's sorted maps from bytes to bytes. base/trees lists them.
- The *base* is the LMDB file below the memtables, which hold the recent changes.
- The *active memtable* is the newest, and takes all writes. A *frozen memtable* takes no more, and
  waits to be flushed to the base.
- A *read snapshot* is the state that a read transaction sees. Later commits don't change it.

Read store.pxd first, for the interface. lmdb_store.pyx implements it over LMDB, and
layered_store.pyx adds the memtables. kvnode/storage opens the files and decides when to flush.
"""

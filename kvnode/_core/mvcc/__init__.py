"""Multi-version concurrency control: stores the versions of each key, and reads any revision.

A write never overwrites a value. It appends a new version to the history, and points the key index
at it. Each version points to the one before it, so a read of an old revision follows that chain.

- A *record* is one version of one key. The record of a delete is a *tombstone*.
- Records are stored in the order of their revisions. The *main revision* (`main`) is the one that
  clients see. The *sub revision* (`sub`) numbers the records of one main revision, from 0.
- A large record is stored in several pieces, its *chunks*.
- A record's *version depth* (`depth`) is its number among the versions of its key, modulo 64.
  Unlike etcd's `version`, it continues across a delete.
- A compaction only declares old revisions unreadable. Garbage collection (GC) deletes their records
  later, on each member at its own pace. The *GC horizon* (`StoreHeads.freed`, or `floor`) is the
  revision that it has reached. A read below the horizon may miss records.
- An *index block* is a range of the key index whose number of keys is stored (counts.pyx).
- A *tombstone gap* is a range of the key index that holds only compacted tombstones. The applier
  remembers it, so that its scans can jump over it (tombstone_gaps.pyx).
- A *clock interval* is a run of revisions whose times never decrease (revision_times.pyx).

A revision's stamp is its time, author and commit message; see revision metadata in the glossary.

Read records.pyx first, then key_index.pyx and ranges.pyx. The writes are in txn/writer.pyx.
"""

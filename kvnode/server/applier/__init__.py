"""The process that runs the state machine and is the only writer of the database.

Start with `applier`. Entries arrive over `consensus_link`, wait in `pending_entries` until they are
committed, and are applied by `state_writer`. They change a memtable, which a thread later flushes
to LMDB.

Background work runs between batches of entries: garbage collection, or GC (`gc_job`), scrubbing
(`scrub_job`), defragmentation (`defrag`) and `checksum_job`. Writes wait if such work falls too far
behind: the package `state` defines this backlog. `storage` defines scrub pass and verified
database.
"""

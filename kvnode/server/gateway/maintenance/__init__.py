"""A gateway's long jobs on the whole database: compaction, hashes and snapshots."""

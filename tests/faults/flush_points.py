"""The failpoints between a full memtable and the truncation of the WAL."""

FLUSH_POINTS = (
    "applier:freezing", "applier:tables-sent", "applier:tables-listed", "applier:frozen",
    "applier:flush-written", "applier:flush-committed", "applier:flush-recorded",
    "applier:table-dropped", "applier:flushed", "applier:bypassing", "applier:bypassed",
    "consensus:log-cut", "consensus:segment-removed",
)  # fmt: skip

SMALL_TABLES = {"KVNODE_MEMTABLE_BYTES": "1MiB", "KVNODE_WAL_SEGMENT_BYTES": "2MiB"}
"""With these settings, values of about 1 MB make a node pass all of the points."""

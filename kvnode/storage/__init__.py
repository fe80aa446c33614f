"""A node's files: the log, the map with its memtables and generations, and snapshots."""

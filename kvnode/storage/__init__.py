"""A node's files: the log, the database with its memtables and generations, and snapshots."""

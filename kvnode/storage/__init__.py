"""A node's files: the log, the map with its checkpoints and generations, and snapshots."""

"""The consensus process, which owns the log and replicates it between the members."""

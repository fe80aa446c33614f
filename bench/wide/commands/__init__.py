"""The rows that measure commands, in the CPU time of their own process."""

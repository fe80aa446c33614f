"""The tests of kvnode/raft/ that need no server."""

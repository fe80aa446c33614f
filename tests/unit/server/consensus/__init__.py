"""The tests of kvnode/server/consensus/ that need no server."""

"""The tests of kvnode/server/ that need no server."""

"""The tests of kvnode/client/ that need no server."""

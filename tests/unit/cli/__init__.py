"""The tests of kvnode/cli/ that need no server."""

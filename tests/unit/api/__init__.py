"""The tests of kvnode/api/ that need no server."""

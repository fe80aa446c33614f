"""The tests of kvnode/state/ that need no server."""

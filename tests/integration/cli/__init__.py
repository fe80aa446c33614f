"""The tests of kvnode/cli/ that start a server."""

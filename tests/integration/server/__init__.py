"""The tests of kvnode/server/ that start a server."""

"""The tests of kvnode/client/ that start a server."""

"""The tests of kvnode/net/ that start a server."""

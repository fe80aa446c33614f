"""The tests of kvnode/net/ that need no server."""

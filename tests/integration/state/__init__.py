"""The tests of kvnode/state/ that start a server."""

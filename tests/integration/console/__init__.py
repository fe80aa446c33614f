"""The tests of kvnode/console/ that start a server."""

"""The tests of kvnode/console/ that need no server."""

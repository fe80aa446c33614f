"""The tests of kvnode/storage/ that need no server."""

"""The tests of kvnode/base/ and kvnode/config/ that need no server."""

"""The tests of kvnode/sidecar/ that start a server."""

"""The tests of kvnode/sidecar/ that need no server."""

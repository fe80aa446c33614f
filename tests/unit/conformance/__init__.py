"""The tests of kvnode/conformance/ that need no server."""

"""The tests of kvnode/conformance/ that start a server."""

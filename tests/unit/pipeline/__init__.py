"""The tests of kvnode/pipeline/ that need no server."""

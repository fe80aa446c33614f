"""The tests of kvnode/pipeline/ that start a server."""

"""The tests of kvnode/loadgen/ that need no server."""

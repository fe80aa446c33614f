"""The tests of kvnode/loadgen/ that start a server."""

"""The tests of kvnode/server/gateway/ that need no server."""

"""The tests of kvnode/server/gateway/watches/ that need no server."""

"""The tests of kvnode/server/gateway/reads/ that need no server."""

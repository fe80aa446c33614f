"""The tests of kvnode/server/gateway/ports/ that need no server."""

"""The tests of kvnode/server/gateway/handlers/ that need no server."""

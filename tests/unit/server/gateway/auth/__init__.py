"""The tests of kvnode/server/gateway/auth/ that need no server."""

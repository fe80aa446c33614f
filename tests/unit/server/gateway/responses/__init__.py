"""The tests of kvnode/server/gateway/responses/ that need no server."""

"""The tests of kvnode/server/gateway/native/ that need no server."""

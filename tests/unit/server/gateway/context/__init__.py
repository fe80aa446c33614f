"""The tests of kvnode/server/gateway/context/ that need no server."""

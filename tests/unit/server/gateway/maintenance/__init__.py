"""The tests of kvnode/server/gateway/maintenance/ that need no server."""

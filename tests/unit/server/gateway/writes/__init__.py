"""The tests of kvnode/server/gateway/writes/ that need no server."""

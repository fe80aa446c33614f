"""The tests of kvnode/server/gateway/memory/ that need no server."""

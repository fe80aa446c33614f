"""The tests of kvnode/server/gateway/http/ that need no server."""

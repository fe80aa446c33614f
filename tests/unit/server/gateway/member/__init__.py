"""The tests of kvnode/server/gateway/member/ that need no server."""

"""The tests of kvnode/server/gateway/leases/ that need no server."""

"""The tests of kvnode/server/gateway/admission/ that need no server."""

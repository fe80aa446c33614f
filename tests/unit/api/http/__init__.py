"""The tests of kvnode/api/http/ that need no server."""

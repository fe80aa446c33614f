"""The tests of kvnode/server/applier/ that need no server."""

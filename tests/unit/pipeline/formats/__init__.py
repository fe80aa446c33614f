"""The tests of kvnode/pipeline/formats/ that need no server."""

"""The tests of kvnode/_core/watch/ that need no server."""

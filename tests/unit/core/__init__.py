"""The tests of kvnode/_core/ that need no server."""

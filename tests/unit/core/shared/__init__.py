"""The tests of kvnode/_core/shared/ that need no server."""

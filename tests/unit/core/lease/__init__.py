"""The tests of kvnode/_core/lease/ that need no server."""

"""The tests of kvnode/_core/storage/ that need no server."""

"""The tests of kvnode/_core/mvcc/ that need no server."""

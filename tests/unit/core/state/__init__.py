"""The tests of kvnode/_core/state/ that need no server."""

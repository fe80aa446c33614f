"""The tests of kvnode/_core/auth/ that need no server."""

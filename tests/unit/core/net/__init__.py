"""The tests of kvnode/_core/net/ that need no server."""

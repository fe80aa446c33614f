"""The tests of kvnode/_core/gateway/ that need no server."""

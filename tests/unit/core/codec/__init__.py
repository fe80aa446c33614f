"""The tests of kvnode/_core/codec/ that need no server."""

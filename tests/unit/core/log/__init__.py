"""The tests of kvnode/_core/log/ that need no server."""

"""The tests of kvnode/_core/http2/ that need no server."""

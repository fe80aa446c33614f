"""The tests of kvnode/_core/admission/ that need no server."""

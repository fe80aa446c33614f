"""The tests of kvnode/storage/log/ that need no server."""

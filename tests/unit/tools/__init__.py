"""The tests of tools/ that need no server."""

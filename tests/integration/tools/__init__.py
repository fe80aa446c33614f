"""The tests of tools/ that start a server."""

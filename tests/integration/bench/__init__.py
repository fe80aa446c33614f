"""The tests of bench/ that start a server."""

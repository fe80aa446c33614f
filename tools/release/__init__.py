"""Builds the release archive: kvnode, the locked packages, and a Python of its own."""

"""Writes, from their admission to their result."""

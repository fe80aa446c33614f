"""Reads, from their admission to their response."""

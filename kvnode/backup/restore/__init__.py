"""Finds what an archive can restore, and chooses the files for that."""

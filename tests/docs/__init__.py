"""Checks the documents and the docstrings against the code."""

"""Decides who sends a request, whether they may, and whether there is memory for it."""

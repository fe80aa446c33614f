"""Finds the changes for a target, checks that they are safe, and writes them."""

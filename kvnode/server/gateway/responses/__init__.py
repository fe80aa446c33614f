"""Sends each response to its client, and logs slow and refused requests."""

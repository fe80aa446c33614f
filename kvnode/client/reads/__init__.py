"""Reads that take more than one response: watches, pages, past events and snapshots."""

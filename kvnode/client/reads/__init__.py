"""Reads that take more than one response: watches, pages, past events and snapshots.

Read `watch` first, on which mirrors and locks are built.
"""

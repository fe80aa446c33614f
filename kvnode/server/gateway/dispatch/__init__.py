"""Validates key-value requests, and passes each to gateway/reads or gateway/writes.

`dispatcher` does that for all protocols. `own_requests` is how the gateway's Python code reads and
writes.
"""

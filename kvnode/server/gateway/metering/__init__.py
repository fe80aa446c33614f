"""Counts the requests of each client, and samples their keys. Start with `load_meter`.

This runs for every request. gateway/load turns the counts into reports and rate limits.
"""

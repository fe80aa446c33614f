"""Codes, and the counters and metrics that processes share. Python: base, api/metrics.py."""

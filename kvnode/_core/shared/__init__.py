"""What all processes share: codes, counters, metrics, and the dumps of their stacks.

Python: base, api/metrics.py, server/supervisor/stack_log.py.
"""

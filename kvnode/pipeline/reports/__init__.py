"""Describes a store without changing it: its history, its sizes, and exports.

`history`, `disk_usage` and `exports` each stand alone, so read the one that you need.
"""

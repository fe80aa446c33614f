"""Disks that are full, fail or hold damaged data."""

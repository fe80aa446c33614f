"""Causes faults: bad networks, full disks, damaged files and hostile input."""

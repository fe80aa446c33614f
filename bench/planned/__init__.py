"""Planned operations under a checked load: `make bench-planned`."""

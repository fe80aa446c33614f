"""Leases: their stored state and their expiry. Python: state/lessor.py."""

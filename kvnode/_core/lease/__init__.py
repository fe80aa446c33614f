"""Leases: their stored state and their expiry."""

"""Leases: their stored state, which all members have, and their expiry, which the leader tracks.

Read leases.pyx first. lease_clock.pyx is the table in which the lessor looks up what expires next.
kvnode/state defines lessor and lease time, and the glossary has lease checkpoint.
"""

"""Rules about the replicated state that need not be fast, without network or clock.

They cover members, leases, the quota and compaction. `_core/state` executes requests.
"""

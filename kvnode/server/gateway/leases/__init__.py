"""Serves keep-alives and queries of leases. Grants and revokes are writes (see `writes`).

Only the leader knows when leases expire, so these requests go to consensus. Read `lease_calls`
first, and then `lease_service`, which sends its frames. docs/internals/leases.md has the rest.

*Batched keep-alives* wait briefly for each other, so that they share one frame and one heartbeat
round. A *listing* builds a response with all keys of a lease, or with all leases, in steps.
"""

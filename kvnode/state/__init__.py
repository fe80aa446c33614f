"""Rules about the replicated state that need not be fast, without network or clock.

They cover members, leases, the quota and compaction. `_core/state` executes requests.

- The *member table* holds what Raft's configuration does not say about the members, such as their
  names and URLs (members.py).
- The *lessor* runs on the leader, and decides when leases expire (lessor.py).
- A *clock pause* is a period in which keep-alives could not reach the lessor. *Lease time* is
  monotonic time without these pauses. TTLs run in it, so that a stall does not end leases.
- A *backlog* is background work that writes have caused, and that is not done yet (backlog.py).

The glossary has format, store ID and lease checkpoint. Each module can be read alone; members.py is
a good start.
"""

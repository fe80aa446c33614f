"""The consensus process, which owns the Raft log and replicates it between the members.

The package `raft` has the rules, and does no I/O. This one gives it the WAL, the network and the
clock, and carries out each Ready that Raft returns.

A *proposal* is a batch of encoded requests that is to enter the Raft log. It comes from a gateway,
from a follower that forwards it, or from consensus itself.

Start with `consensus`, and then follow a write through `proposals`, `entry_path` and
`applier_link`. The folders `catch_up`, `leases`, `membership` and `safeguards` can be read later.
"""

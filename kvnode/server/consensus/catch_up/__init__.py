"""How a member catches up from a snapshot, a copy of the leader's database.

It needs one if the leader's log no longer has the entries that it lacks, or if it is in quarantine.
Start with `outgoing_snapshots` (the leader) and `incoming_snapshots` (the member).
`snapshot_transfer` is the protocol between them.
"""

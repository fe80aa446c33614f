"""The checks that find a stalled, full, corrupt or outdated member, and limit the harm.

A *safeguard* makes a member pause, refuse work or step down, to prevent something worse. Read
docs/internals/safeguards.md first, for the rules that all of them follow.

A member is *healthy* if it can do its work, and does not merely respond (`member_health`).

A *member incarnation* identifies one start of a data directory, by the count of its starts and a
random number. A *stale copy* is a copy of a data directory, made before the original's latest
start. It may lack votes and entries that the original has stored (`stale_copy_detector`). To
*fence off* a directory is to record in it that all later starts must fail.

A corrupt member enters quarantine (`integrity`). While no leader can repair it, it is in *pending
quarantine*: it refuses clients and sends no snapshots, but still replicates and votes.
"""

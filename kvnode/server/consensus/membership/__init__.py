"""Who belongs to the cluster, and how that changes.

A *membership-change notice* tells a member that the leader is about to propose its removal or its
promotion, so that it can prepare. The package `state` explains the member table, and `raft` the
configuration.

Start with `membership`, which lists the parts and connects them.
"""

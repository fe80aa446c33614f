"""Work on the data directory of a node that is stopped.

Each command has its own module, so start with the one that you need: `restore`, `auto_migration`,
`quorum_recovery`, `defrag`, `snapshot` or `salvage`. `replay` and `stopped_member` are helpers.
"""

"""The move from a running etcd: `kvnode migrate --follow` and `--finish`.

It is a client of etcd, and runs the node's state machine. Start with live_move/protocol and
docs/design/live-move.md.
"""

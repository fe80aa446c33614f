"""Finds the changes for a target prefix, checks that they are safe, and writes them.

Read `plans` first, then `comparison`, which defines the compared keys, and then `writer`.
`imports` and `undo` create plans. `plan_file` and `reviewed_state` serve saved plans, and
`rollback` and `reversal` are the comparisons of an undo.
"""

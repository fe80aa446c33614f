"""`snapshot save --salvage`: builds a temporary store from what is intact in a data directory.

Start with `member`, which has the steps. `trees` and `wal` read the files, `records` and
`small_trees` work out what is lost, and `report` collects that for the operator.
"""

"""Finds what a backup archive can restore, and chooses the files for that.

Read `recovery_windows` first, then `lineages`, and then `restore_point`, which makes the choice.
"""

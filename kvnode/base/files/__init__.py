"""Safe ways to find, write and check files and folders.

Start with `atomic_file`, which survives a power cut, and `safe_paths`, which distrusts symlinks.
"""

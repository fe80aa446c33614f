"""What the WAL and the database both need: durable files, free space, and threads for I/O.

The *headroom* is the disk space that a node leaves free for flushes and for writes in flight. Read
disk_space.py first.
"""

"""A gateway's long jobs for operators. `handlers` starts them, and each can be read by itself.

`hash_queue` computes hashes, and `snapshot_exports` writes snapshots, with `spool` for slow
clients. `admin_requests` forwards membership changes and defragmentations to other processes.
"""

"""The snapshot files that a member sends to a member that lags, or receives from the leader.

Such a file is an LMDB database followed by a *footer*, which has the database's checksum and its
position in the Raft log. Read file_format.py first, and then send.py and receive.py.
"""

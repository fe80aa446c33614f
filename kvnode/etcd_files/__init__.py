"""Reads and writes etcd's files, for snapshots and migrations: its database and its WAL.

etcd's database, which is also its snapshot format, is a bbolt file. A *bbolt bucket*, here bucket
for short, is one sorted map in that file. The *metadata buckets* are those that are small enough to
be built in memory, such as the members and the users. Record is defined in _core/mvcc.

Read exporter.pyx first, which lists the large buckets, and then buckets.py and importer.pyx. An
offline migration starts at data_directory.py, and a live one follows etcd with wal_tail.py.
"""

"""Opens and checks a snapshot in etcd's format, for a node and for the tools.

It needs no store, unlike etcd_files, which converts such files and defines bbolt bucket. Read
bolt_format.pxd first, and then bolt_reader.pyx and database_file.py.
"""

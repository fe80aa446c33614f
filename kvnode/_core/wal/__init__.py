"""The record format of the write-ahead log (WAL), and the thread that writes the records.

storage/wal builds the WAL from these two parts, and defines its terms: segment, salt, segment
preamble, sync mark, torn tail and ticket. Read its docstring first, and then wal_records.pyx.
"""

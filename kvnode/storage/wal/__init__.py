"""The write-ahead log (WAL), which stores the Raft log on a disk that the caller provides.

- A *segment* is one file of the WAL. It holds WAL records, such as entries and votes.
- Old segments are removed, so each one starts with a *segment preamble*: a record that repeats the
  vote, the configuration and the rest of the WAL's state. The code and its errors call it `head`.
- A segment's *salt* is a random number in its file name. It goes into the seed of the segment's
  checksums, so the old records in a recycled file are invalid.
- A thread writes and fsyncs the records. A *ticket* is the rising number of one such write, by
  which the caller learns that its records are durable.
- A *torn tail* is a write at the end of the WAL that a crash has interrupted. Nothing in it was
  acknowledged, so recovery drops it.
- A *sync mark* is a record header without data, which the thread writes after each fsync. It proves
  that the records before it were durable, so recovery can't mistake their corruption for a torn
  tail. The next write overwrites it.

Read log.py first, and then recover.py. _core/wal/wal_records.pyx has the byte layout.
"""

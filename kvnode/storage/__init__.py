"""A node's files. The modules here manage the database: its generations, memtables and flushes.

`wal` has the write-ahead log, `snapshot` the files that members send each other, and `disk` what
all of them need. The data structures inside the database are in `_core`.

A write first changes only a memtable, and a flush later writes that to the database file. Each such
file, or generation, has a numbered folder, and the file CURRENT names the one in use. The glossary
has these terms, and quarantine. _core/storage defines active and frozen memtable.

- The *registry* lists the memtables for all processes, and keeps them alive if the applier dies.
- A *reader table* is LMDB's list of the open read transactions of one generation. It keeps the
  writer from reusing their pages.
- A *scrub pass* checks the whole database once for corruption. A *priority scrub* is one with short
  pauses, such as the pass after a start.
- A *verified database* is one in which this member has completed a scrub pass without a finding,
  and has had no finding since.

Read layout.py first, and then store.py, flusher.py and generation.py.
"""

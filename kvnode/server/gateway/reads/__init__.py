"""Answers Ranges and read-only Txns from this member's database, whatever their protocol.

Read `read_queue` first: it decides which read is answered when. `linearizable_reads` gets its read
indexes from consensus, and supplies the read snapshots (_core/storage).

A *long read* is one that continues over several turns, because it is large or waits for memory.
`long_reads` runs it in steps (_core/shared), between which other clients are served.
"""

"""The state machine, which applies committed Raft entries, and the jobs that maintain its store.

Every member applies the same entries, and must reach the same state. A sender may resend a write
whose response was lost, so the state machine also has to recognize what it has executed before:

- A *request group* is one or more requests that are executed together, and are resent together.
- Its *sequence* is the number that the sender has given it within its session.
- The session stores the group's outcome, a short form of its responses, which answers a resent
  copy. Each request's outcome has a code, a kind and a revision. The *outcome body* is the rest,
  such as the number of deleted keys.

The glossary has session, outcome, deduplication window and state hash. Record and the other terms
of the keys' history are in mvcc/__init__.py.

Read machine.pyx first, then requests.pyx and sessions.pyx. garbage_collection.pyx, fsck.pyx and
index_checksums.pyx are background jobs, which run between entries.
"""

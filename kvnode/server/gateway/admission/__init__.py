"""Decides who sends a request, whether they may, and whether there is memory for it.

Start with `admission`, which identifies users, or with `memory_accounts`, which makes clients wait
for memory. `memory_monitor` disconnects clients if waiting was not enough. The other modules count
and report the requests that pass. docs/internals/memory.md has the rules for memory.

- A user is *unresolved* while this member doesn't know the token or certificate, but may only be
  lagging behind the member that does.
- An *account* counts the memory that the gateway holds for one client. A client is a connection, or
  a call made inside the process. To *charge* bytes is to add them to an account.
- A *reservation* sets memory aside for a message that has not arrived or been built yet.
- A large message is *admitted* when it may take all the memory that it needs to finish.
- A *slot* is a connection's permission to have one unary call open.

The gateway as a whole can be in these states. config/memory_plan has their thresholds.

- It is *overloaded* while the requests in execution take too much memory (`executing`).
- It is under *memory pressure* while it is overloaded, or all accounts together exceed `tight`.
- It is at its *hard limit* while they exceed `full`, or the measured size of the process is at its
  memory limit (`exhausted`).
"""

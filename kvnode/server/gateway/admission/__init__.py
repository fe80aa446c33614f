"""Decides who sends a request, whether they may, and whether there is memory for it.

Start with `admission`, which identifies users, or with `memory_accounts`, which makes clients wait
for memory. `memory_monitor` disconnects clients if waiting was not enough. The other modules count
and report the requests that pass. docs/internals/memory.md has the rules for memory.

- A request's user is *unresolved* if this member doesn't know its token or the name in its
  certificate. This member may just be lagging, so it catches up before it refuses the request.
- An *account* counts the memory that the gateway holds for one client. A client is a connection, or
  a call made inside the process. To *charge* bytes is to add them to an account.
- A *reservation* sets memory aside for a message that has not arrived or been built yet.
- A large request or response may have to wait for memory. It is *admitted* once it may take all
  that it needs. `Admission.admit` is unrelated: it checks the user.
- A *slot* is a connection's permission to have one unary call open.

The gateway as a whole can be in these states. Their thresholds, `executing`, `tight` and `full`,
are in `GatewayBudget` (config/memory_plan).

- It is *overloaded* while the requests in execution take more bytes than `executing`.
- It is under *memory pressure* while it is overloaded, or all accounts together exceed `tight`.
- It is at its *hard limit* while all accounts together exceed `full`, or while `memory_monitor`
  finds the process at its memory limit (`exhausted`).
"""

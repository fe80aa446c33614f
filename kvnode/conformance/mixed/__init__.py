"""The parts of the randomized case, cases/mixed.py.

    calls, watches, leases   make the binding's commands, and check its replies
    history                  what the store really did
    network                  gives each attempt of a request the fault that was drawn for it

Invariant: a slow machine may add lost connections and missed deadlines anywhere. So a reply is
judged by the frames and the history that were seen, never by the faults that were planned.
"""

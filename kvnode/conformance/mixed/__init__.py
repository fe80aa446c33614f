"""The parts of the randomized case, cases/mixed.py.

    calls, watches, leases   make the binding's commands, and check its replies
    history                  what the store really did
    network                  gives each attempt of a request the fault that was drawn for it

Read cases/mixed.py first, and then `calls`. A *test round* starts some calls, waits for their
replies, and checks them. A binding may send a request several times, so a *request tag* (`Label`)
identifies all its attempts. That is a number such as `<17>` in a write's value, the key of a get,
or else the request's kind.

Invariant: a slow machine may add lost connections and missed deadlines anywhere. So a reply is
judged by the frames and the history that were seen, never by the faults that were planned.
"""

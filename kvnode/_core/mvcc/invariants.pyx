"""Switches on the checks of the numbered invariants in mvcc/ and txn/, for tests.

Every member executes the same log. So an assertion that failed there would stop all members at
once, and again after each restart. These checks therefore run only in a process that has set a
handler, and no flag or variable makes a node do that. A check looks like this:

    if checks_invariants:
        invariant(run.at == run.path.n, "txn_executor 2")

A check must change nothing, not even the count of work (shared/work). It must fail only because of
a bug. Whatever stored bytes or a request can violate needs a Status or a Code instead.
"""

cdef object violation_handler = None


cdef void invariant(bint holds, const char *name) noexcept nogil:
    """Reports a violation unless `holds`.

    `name` is a module and the number of one of its invariants.
    """
    if not holds:
        with gil:
            violation_handler(name.decode())


def set_violation_handler(handler):
    """Makes each violation call `handler(name)`, and returns the previous handler.

    None switches the checks off. The handler must not raise, because the checked code continues.
    """
    global checks_invariants, violation_handler
    previous, violation_handler = violation_handler, handler
    checks_invariants = handler is not None
    return previous

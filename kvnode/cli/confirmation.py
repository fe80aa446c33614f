"""Asks before a step that is hard to undo."""

import sys

from kvnode.cli.fault import EXIT_INTERRUPTED, Fault
from kvnode.cli.flags import switch

YES = switch("yes y", "Do not ask for confirmation")


def confirm() -> None:
    """Raises Fault unless the user agrees."""
    sys.stdout.flush()
    try:
        reply = input("\nContinue? [y/N]: ")
    except EOFError:
        raise Fault("nothing was changed", EXIT_INTERRUPTED, "pass --yes to confirm") from None
    if reply.strip().lower() not in ("y", "yes"):
        raise Fault("nothing was changed", EXIT_INTERRUPTED)

"""The cases. Each module is a group, and each of its public coroutine functions is a case.

Read `failover` first. A case must pass on a slow machine too, where a binding may time out and
reconnect at any moment.
"""

from collections.abc import Iterable
from importlib import import_module
from inspect import iscoroutinefunction

from kvnode.base.errors import ArgumentError
from kvnode.conformance.trial import Case

GROUPS = (
    "framing",
    "login",
    "batches",
    "resending",
    "refusals",
    "failover",
    "slow",
    "prefixes",
    "transactions",
    "leases",
    "watch",
    "compaction",
    "restore",
    "mirror",
    "unknown",
    "curve",
    "mixed",
)
ALL: dict[str, Case] = {
    f"{group}/{name.replace('_', '-')}": case
    for group in GROUPS
    for name, case in vars(import_module(f"{__name__}.{group}")).items()
    if iscoroutinefunction(case) and not name.startswith("_")
}


def select(words: Iterable[str]) -> dict[str, Case]:
    """Returns the cases with these names or in these groups. Errors: ArgumentError."""
    chosen: dict[str, Case] = {}
    for word in words:
        if word not in ALL and word not in GROUPS:
            raise ArgumentError(f'there is no case or group "{word}": --list shows them')
        chosen |= {name: case for name, case in ALL.items() if word in (name, name.split("/")[0])}
    return chosen

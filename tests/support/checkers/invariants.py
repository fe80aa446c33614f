"""Collects the violations that the checks in _core/mvcc, _core/txn and `wakeups` report.

Under pytest, the tests and their nodes append them to one file. An exit would not do, because a
supervisor restarts its processes. Benchmarks start the same nodes, but without the checks.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial

from kvnode._core.mvcc.invariants import set_violation_handler

FILE_VARIABLE = "INVARIANT_VIOLATIONS_FILE"


def record(path: str, name: str) -> None:
    with open(path, "a") as file:
        file.write(name + "\n")


def enable_under_pytest() -> None:
    """Switches the checks on in this process and its forks, if pytest has provided a file."""
    if path := os.environ.get(FILE_VARIABLE):
        set_violation_handler(partial(record, path))


@contextmanager
def collect_into(violations: list[str]) -> Iterator[None]:
    """Switches the checks on, and reports to the list instead of the file."""
    previous = set_violation_handler(violations.append)
    try:
        yield
    finally:
        set_violation_handler(previous)


def describe(violations: Iterable[str]) -> str:
    return "violated invariants: " + ", ".join(dict.fromkeys(violations))

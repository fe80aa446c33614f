"""Helpers shared by the Python suites. See ../suite.py for the output format."""

import asyncio
import inspect
import sys
import time
import traceback
from collections.abc import Callable
from typing import Any

CASES: list[Callable] = []
SECONDS_MAX = 30.0
LARGE_VALUE = b"v" * 10_000
BACKLOG_VALUES = [b"%0100d" % number for number in range(100)]
"""One for each revision. etcd sends them in one response, and gRPC's clients accept 4 MiB."""


def case(function: Callable) -> Callable:
    """Registers a case, which is called with the client and its own key prefix."""
    CASES.append(function)
    return function


def equal(what: str, found: object, expected: object) -> None:
    """Asserts that the values are equal."""
    assert found == expected, f"{what}: {found!r}, expected {expected!r}"


def pairs_of(prefix: bytes, *values: bytes) -> list[tuple[bytes, bytes]]:
    """Returns 100 keys with each of the values. A case puts those of one value in one revision."""
    return [(b"%s%02d" % (prefix, number), value) for value in values for number in range(100)]


def until(what: str, holds: Callable[[], object]) -> None:
    """Polls until the condition holds."""
    deadline = time.monotonic() + SECONDS_MAX
    while not holds():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.05)


def _report(name: str, error: BaseException | None) -> bool:
    if error is None:
        print("ok", name, flush=True)
        return False
    if not isinstance(error, Exception):
        raise error
    text = "".join(traceback.format_exception(error)).strip().replace("\n", "\n\t")
    print(f"FAIL {name}: {error!r}\n\t{text}", flush=True)
    return True


def _end(failed: int) -> None:
    print(f"cases {len(CASES)} failed {failed}")
    sys.exit(failed > 0)


def main(client: Any) -> None:
    """Runs all cases one after another and exits."""
    failed = 0
    for function in CASES:
        error: BaseException | None = None
        try:
            client.delete_prefix(f"/{function.__name__}/")  # keys left by an earlier run
            function(client, f"/{function.__name__}/")
        except BaseException as caught:
            error = caught
        failed += _report(function.__name__, error)
    _end(failed)


async def main_async(client: Any) -> None:
    """Like `main`, for cases that are coroutines."""
    failed = 0
    for function in CASES:
        assert inspect.iscoroutinefunction(function)
        error: BaseException | None = None
        prefix = f"/a-{function.__name__}/".encode()
        try:
            await client.delete_prefix(prefix)  # keys left by an earlier run
            await asyncio.wait_for(function(client, prefix), SECONDS_MAX)
        except BaseException as caught:
            error = caught
        failed += _report(function.__name__, error)
    _end(failed)

"""Hashes and checks passwords with bcrypt. Caller: server/gateway/users.

A check deliberately costs about 50 ms of CPU, so it runs in a low-priority thread without the GIL.
At most PASSWORDS_WAITING_MAX passwords are queued.

Invariants:
  1. A wrong password and an unknown user take the same time.
  2. Only hashes leave this module, never passwords.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from kvnode.base.limits import PASSWORDS_WAITING_MAX
from kvnode.server.gateway.turns import lower_thread_priority

BYTES_MAX = 72
"""bcrypt ignores anything after this."""
COST_DEFAULT, COST_MIN, COST_MAX = 10, 4, 31


class Passwords:
    """`cost` is the base-2 logarithm of the number of rounds for new hashes."""

    def __init__(self, loop: asyncio.AbstractEventLoop, cost: int) -> None:
        self.loop = loop
        self.cost = cost if COST_MIN <= cost <= COST_MAX else COST_DEFAULT
        self.waiting = 0
        workers = max(1, (os.cpu_count() or 2) // 2)    # they are started on demand
        self.threads = ThreadPoolExecutor(workers, "passwords", lower_thread_priority)
        self.dummy_hash = b""

    def create_hash(self, password: str, done: Callable[[bytes], None]) -> bool:
        """Call done(hash) later, or return False if the queue is full. Raises ValueError."""
        encoded = password.encode()
        if len(encoded) > BYTES_MAX:
            raise ValueError("bcrypt: password length exceeds 72 bytes")
        return self._run(lambda: self._hash(encoded), done)

    def check(self, password: str, stored: bytes | None, done: Callable[[bool], None]) -> bool:
        """Call done(whether the password matches) later, or return False if the queue is full.
        `stored` is None for an unknown user."""
        encoded = password.encode()[:BYTES_MAX]
        return self._run(lambda: self._check(encoded, stored), done)

    def _hash(self, password: bytes) -> bytes:
        import bcrypt

        return bcrypt.hashpw(password, bcrypt.gensalt(self.cost, b"2a"))

    def _check(self, password: bytes, stored: bytes | None) -> bool:
        import bcrypt

        if not self.dummy_hash:     # for known users too, so that the first check reveals nothing
            self.dummy_hash = self._hash(b"nobody's")
        try:
            return bcrypt.checkpw(password, stored or self.dummy_hash) and stored is not None
        except ValueError:
            return False    # a client stored something that is not a bcrypt hash

    def _run(self, work: Callable[[], Any], done: Callable[[Any], None]) -> bool:
        def finished(future: asyncio.Future[Any]) -> None:
            self.waiting -= 1
            done(future.result())

        if self.waiting >= PASSWORDS_WAITING_MAX:
            return False
        self.waiting += 1
        self.loop.run_in_executor(self.threads, work).add_done_callback(finished)
        return True

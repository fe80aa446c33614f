"""Hashes and checks passwords with bcrypt. Caller: server/gateway/auth/authenticator.

A check deliberately costs about 50 ms of CPU, so it runs in a low-priority thread without the GIL.
Logins wait in `login_queue`. New passwords, which only root can set, don't wait for them.

Invariants:
  1. A wrong password and an unknown user take the same time.
  2. Only hashes leave this module, never passwords.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from kvnode.base.limits import PASSWORDS_WAITING_MAX
from kvnode.base.system.priority import lower_thread_priority
from kvnode.server.gateway.auth.login_queue import LoginAttempt, LoginQueue

BYTES_MAX = 72
"""bcrypt ignores anything after this."""
COST_DEFAULT = 10
COST_MIN = 4
COST_MAX = 31


class PasswordHasher:
    """`cost` is the base-2 logarithm of the number of rounds for new hashes."""

    def __init__(self, loop: asyncio.AbstractEventLoop, cost: int) -> None:
        self.loop = loop
        self.cost = cost if COST_MIN <= cost <= COST_MAX else COST_DEFAULT
        self.logins = LoginQueue()
        self.open_hashes = 0
        self.free_threads = max(1, len(os.sched_getaffinity(0)) // 2)  # started on demand
        self.threads = ThreadPoolExecutor(self.free_threads, "passwords", lower_thread_priority)
        self.dummy_hash = b""

    def create_hash(self, password: str, done: Callable[[bytes], None]) -> bool:
        """Call done(hash) later, or return False if the queue is full. Raises ValueError."""
        encoded = password.encode()
        if len(encoded) > BYTES_MAX:
            raise ValueError("bcrypt: password length exceeds 72 bytes")
        if self.open_hashes >= PASSWORDS_WAITING_MAX:
            return False

        def hashed(result: asyncio.Future[bytes]) -> None:
            self.open_hashes -= 1
            done(result.result())

        self.open_hashes += 1
        self.loop.run_in_executor(self.threads, self._hash, encoded).add_done_callback(hashed)
        return True

    def verify(self, attempt: LoginAttempt) -> None:
        """Call `attempt.done`, now or later. Its password has at most BYTES_MAX bytes."""
        dropped = self.logins.add(attempt)
        self._verify_next()
        if dropped is not None:
            dropped.done(None)

    def _verify_next(self) -> None:
        if self.free_threads and self.logins.size:
            self.free_threads -= 1
            attempt = self.logins.take()
            self.loop.run_in_executor(
                self.threads,
                self._matches,
                attempt.password,
                attempt.stored,
            ).add_done_callback(partial(self._on_checked, attempt))

    def _on_checked(self, attempt: LoginAttempt, result: asyncio.Future[bool]) -> None:
        self.free_threads += 1
        self.logins.on_checked(attempt, result.result())
        self._verify_next()
        attempt.done(result.result())

    def _hash(self, password: bytes) -> bytes:
        import bcrypt

        return bcrypt.hashpw(password, bcrypt.gensalt(self.cost, b"2a"))

    def _matches(self, password: bytes, stored: bytes | None) -> bool:
        import bcrypt

        if not self.dummy_hash:  # for known users too, so that the first check reveals nothing
            self.dummy_hash = self._hash(b"nobody's")
        try:
            return bcrypt.checkpw(password, stored or self.dummy_hash) and stored is not None
        except ValueError:
            return False  # a client stored something that is not a bcrypt hash

    def check(self) -> None:
        """Assert the invariants. For tests."""
        self.logins.check()
        assert 0 <= self.open_hashes <= PASSWORDS_WAITING_MAX
        assert self.free_threads >= 0
        assert not (self.free_threads and self.logins.size), "a login waits beside a free thread"

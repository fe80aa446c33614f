"""Hashes and checks passwords with bcrypt.

A check deliberately costs about 50 ms of CPU, so it runs in a thread without the GIL. That thread
has the usual priority: at nice 10, a login on a busy host took longer than etcdctl waits.
Logins wait in `login_queue`. New passwords, which only root can set, don't wait for them.

etcd's Go client logs in for each stream that it opens, so a restart makes all clients log in at
once. Passwords that bcrypt has accepted are therefore cached (`Proofs`). The cache holds only a
keyed digest of the password and the user's stored hash.

Invariants:
  1. A wrong password and an unknown user take the same time.
  2. Only hashes leave this module, never passwords or cached digests.
  3. The cache is consulted only when a login's turn has come and a thread is free. A miss then
     takes that thread for a whole check, even if its client leaves. Otherwise an attacker could
     recognize a wrong guess by the lack of a quick answer, without waiting for bcrypt.
"""

import asyncio
import hmac
import secrets
import time
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from kvnode._core.shared import metrics
from kvnode.base.system.cgroup import usable_cores
from kvnode.server.gateway.auth.login_queue import LoginAttempt, LoginQueue

BYTES_MAX = 72
"""bcrypt ignores anything after this."""
COST_DEFAULT = 10
COST_MIN = 4
COST_MAX = 31
PROOFS_MAX = 16_384  # 3 MiB
STEP_SECONDS = 0.005  # for logins found in the cache, in one iteration of the loop

Cancel = Callable[[], object]


class Proofs:
    """The last password that bcrypt has accepted for each stored hash."""

    def __init__(self) -> None:
        self.key = secrets.token_bytes(32)
        self.digests: OrderedDict[bytes, bytes] = OrderedDict()
        """The cached digests by the digest of their stored hash, the least recently used first."""

    def _digests_of(self, attempt: LoginAttempt) -> tuple[bytes, bytes]:
        stored = hmac.digest(self.key, attempt.stored or b"", "sha256")
        return stored, hmac.digest(self.key, stored + attempt.password, "sha256")

    def has(self, attempt: LoginAttempt) -> bool:
        stored, proof = self._digests_of(attempt)
        return secrets.compare_digest(self.digests.get(stored, b""), proof)

    def add(self, attempt: LoginAttempt) -> None:
        stored, proof = self._digests_of(attempt)
        self.digests[stored] = proof
        self.digests.move_to_end(stored)
        if len(self.digests) > PROOFS_MAX:
            self.digests.popitem(last=False)


class PasswordHasher:
    """`cost` is the base-2 logarithm of the number of rounds for new hashes.

    The node's `gateways` together use up to half of the cores, but each has at least one thread.
    Threads are started on demand.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, cost: int, gateways: int = 1) -> None:
        self.loop = loop
        self.cost = cost if COST_MIN <= cost <= COST_MAX else COST_DEFAULT
        self.logins = LoginQueue()
        self.proofs = Proofs()
        self.step_is_due = False
        self.new_passwords: OrderedDict[Callable[[bytes], None], bytes] = OrderedDict()
        """Those that wait to be hashed, by their `done` callbacks."""
        self.free_threads = max(1, int(usable_cores()) // 2 // gateways)
        self.threads = ThreadPoolExecutor(self.free_threads, "passwords")
        self.free_hashes = self.free_threads  # so a login waits for at most one new hash

    def create_hash(self, password: str, done: Callable[[bytes], None]) -> Cancel:
        """Call done(hash) later, unless it is cancelled before its turn. Raises ValueError."""
        encoded = password.encode()
        if len(encoded) > BYTES_MAX:
            raise ValueError("bcrypt: password length exceeds 72 bytes")
        self.new_passwords[done] = encoded
        self._hash_next()
        return lambda: self.new_passwords.pop(done, None)

    def _hash_next(self) -> None:
        if self.free_hashes and self.new_passwords:
            self.free_hashes -= 1
            done, password = self.new_passwords.popitem(last=False)
            hashing = self.loop.run_in_executor(self.threads, self._hash, password)
            hashing.add_done_callback(partial(self._on_hashed, done))

    def _on_hashed(self, done: Callable[[bytes], None], result: asyncio.Future[bytes]) -> None:
        self.free_hashes += 1
        self._hash_next()
        done(result.result())

    def verify(self, attempt: LoginAttempt) -> Cancel:
        """Call `attempt.done` later, unless it is cancelled before its turn. Its password has at
        most BYTES_MAX bytes."""
        self.logins.add(attempt)
        self._verify_soon()
        return partial(self._cancel, attempt)

    def _cancel(self, attempt: LoginAttempt) -> None:
        if self.logins.remove(attempt):
            metrics.LOGINS_DROPPED.add()

    def _can_verify(self) -> bool:
        return bool(self.free_threads and self.logins.waiting)

    def _verify_soon(self) -> None:
        if self._can_verify() and not self.step_is_due:
            self.step_is_due = True
            self.loop.call_soon(self._verify_step)

    def _verify_step(self) -> None:
        """Process the next logins. The limit is a time, because `done` may sign a JWT."""
        self.step_is_due = False
        until = time.monotonic() + STEP_SECONDS
        while self._can_verify() and time.monotonic() < until:
            attempt = self.logins.take()
            if self.proofs.has(attempt):
                self._finish(attempt, matches=True)
            else:
                self.free_threads -= 1
                checking = self.loop.run_in_executor(
                    self.threads, self._matches, attempt.password, attempt.stored
                )
                checking.add_done_callback(partial(self._on_checked, attempt))
        self._verify_soon()

    def _on_checked(self, attempt: LoginAttempt, result: asyncio.Future[bool]) -> None:
        self.free_threads += 1
        self._verify_soon()
        self._finish(attempt, result.result())

    def _finish(self, attempt: LoginAttempt, matches: bool) -> None:
        if matches:
            self.proofs.add(attempt)
        self.logins.on_checked(attempt, matches)
        attempt.done(matches)

    def _salt(self) -> bytes:
        import bcrypt

        return bcrypt.gensalt(self.cost, b"2a")

    def _hash(self, password: bytes) -> bytes:
        import bcrypt

        return bcrypt.hashpw(password, self._salt())

    def _matches(self, password: bytes, stored: bytes | None) -> bool:
        import bcrypt

        try:
            # For an unknown user, bcrypt computes a whole hash too, which never equals a bare salt.
            return bcrypt.checkpw(password, stored or self._salt())
        except ValueError:
            return False  # a client stored something that is not a bcrypt hash

    def check(self) -> None:
        """Assert the invariants. For tests."""
        self.logins.check()
        assert self.free_threads >= 0 and self.free_hashes >= 0
        assert not (self.free_hashes and self.new_passwords), "a new password was forgotten"
        assert self.step_is_due or not self._can_verify(), "a login waits beside a free thread"

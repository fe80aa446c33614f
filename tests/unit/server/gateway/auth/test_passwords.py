"""A verified password skips bcrypt, but every guess needs it. The tests run the thread."""

import hashlib
import os
import runpy
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import bcrypt
import pytest

from kvnode.server.gateway.auth import passwords
from kvnode.server.gateway.auth.login_queue import LoginAttempt
from kvnode.server.gateway.auth.passwords import Cancel, PasswordHasher

STORED = bcrypt.hashpw(b"right", bcrypt.gensalt(4))
CHANGED = bcrypt.hashpw(b"new", bcrypt.gensalt(4))


class Loop:
    """A loop and one thread for a PasswordHasher."""

    def __init__(self) -> None:
        self.ready: deque[Callable[[], None]] = deque()
        self.jobs: deque[Callable[[], None]] = deque()
        self.call_soon = self.ready.append
        self.hasher = PasswordHasher(self, 4)  # type: ignore[arg-type]
        self.hasher.free_threads = self.hasher.free_hashes = 1
        self.answers: list[bool] = []

    def run_in_executor(self, _: object, work: Callable[..., Any], *arguments: Any) -> Future[Any]:
        result: Future[Any] = Future()
        self.jobs.append(lambda: result.set_result(work(*arguments)))
        return result

    def log_in(self, password: bytes, stored: bytes | None = STORED) -> Cancel:
        return self.hasher.verify(LoginAttempt(None, "al", password, stored, self.answers.append))

    def run_loop(self) -> None:
        while self.ready:
            self.ready.popleft()()
        self.hasher.check()

    def run_all(self) -> int:
        """Returns how often bcrypt has run."""
        count = 0
        self.run_loop()
        while self.jobs:
            count += 1
            self.jobs.popleft()()
            self.run_loop()
        return count


@pytest.fixture
def loop() -> Loop:
    """The right password has been verified."""
    made = Loop()
    made.log_in(b"right")
    assert made.run_all() == 1 and made.answers.pop()
    return made


def test_a_login_burst_with_one_password_costs_one_check() -> None:
    loop = Loop()
    for _ in range(5000):
        loop.log_in(b"right")
    assert loop.run_all() == 1
    assert loop.answers == [True] * 5000


@pytest.mark.parametrize(
    ("password", "stored"),
    [(b"wrong", STORED), (b"", STORED), (b"right", CHANGED), (b"right", None), (b"", None)],
    ids=["wrong", "empty", "changed", "deleted", "unknown and empty"],
)
def test_every_miss_costs_a_full_check(loop: Loop, password: bytes, stored: bytes | None) -> None:
    for _ in range(3):
        loop.log_in(password, stored)
    assert loop.run_all() == 3
    assert loop.answers == [False] * 3
    loop.log_in(b"right")
    assert loop.run_all() == 0, "an attacker has removed the proof"


def test_a_proof_is_not_consulted_before_its_turn(loop: Loop) -> None:
    guesses = [b"a", b"b", b"c", b"right", b"d"]
    for guess in guesses:
        loop.log_in(guess)
    for answered in (0, 1, 2):
        loop.run_loop()
        assert loop.answers == [False] * answered
        loop.jobs.popleft()()
    loop.run_all()
    assert loop.answers == [guess == b"right" for guess in guesses]


def test_cancelled_guesses_reveal_nothing(loop: Loop) -> None:
    """The first one keeps the thread, and the others leave unchecked."""
    for guess in (b"a", b"b", b"right", b"c"):
        cancel = loop.log_in(guess)
        loop.run_loop()
        cancel()
    assert not loop.answers and not loop.hasher.logins.waiting
    assert loop.run_all() == 1 and loop.answers == [False]


@pytest.mark.parametrize(("limit", "checks"), [(2, 1), (1, 2)])
def test_proofs_are_bounded(
    loop: Loop, monkeypatch: pytest.MonkeyPatch, limit: int, checks: int
) -> None:
    monkeypatch.setattr(passwords, "PROOFS_MAX", limit)
    loop.log_in(b"new", CHANGED)
    loop.log_in(b"right")
    assert loop.run_all() == checks


def test_new_passwords_wait_and_let_logins_pass(loop: Loop) -> None:
    hashes: list[bytes] = []
    cancels = [loop.hasher.create_hash("pw", lambda made: hashes.append(made)) for _ in range(400)]
    loop.log_in(b"new", CHANGED)
    loop.run_loop()
    assert len(loop.jobs) == 2
    for cancel in cancels[1:-1]:
        cancel()
    loop.run_all()
    assert len(hashes) == 2


def test_proofs_work_without_blake2(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python refuses it in FIPS mode."""
    monkeypatch.delattr(hashlib, "blake2b")
    monkeypatch.delattr(hashlib, "blake2s")
    proofs = runpy.run_path(passwords.__file__)["Proofs"]()
    right, wrong = (LoginAttempt(None, "al", word, STORED, print) for word in (b"right", b"wrong"))
    proofs.add(right)
    assert proofs.has(right) and not proofs.has(wrong)


@pytest.mark.parametrize(
    ("cpu_max", "gateways", "threads"),
    [("max", 4, 2), ("max", 1, 8), ("max", 16, 1), ("100", 1, 1), ("50", 1, 1), ("450", 1, 2)],
)
def test_the_gateways_divide_half_of_the_usable_cores(
    monkeypatch: pytest.MonkeyPatch, tmp_path, cpu_max: str, gateways: int, threads: int
) -> None:
    (tmp_path / "cpu.max").write_text(f"{cpu_max} 100")
    monkeypatch.setattr("kvnode.base.system.cgroup.folders", lambda *_: [tmp_path])
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: range(16))
    assert PasswordHasher(None, 4, gateways).free_threads == threads  # type: ignore[arg-type]


@pytest.mark.full
def test_bcrypt_runs_at_the_priority_of_the_gateway() -> None:
    with Loop().hasher.threads as threads:
        assert threads.submit(os.nice, 0).result() == os.nice(0)

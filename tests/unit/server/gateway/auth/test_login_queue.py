"""Simulates floods of wrong logins that arrive five times faster than they are checked."""

from collections.abc import Callable

import pytest

from kvnode.server.gateway.auth import login_queue
from kvnode.server.gateway.auth.login_queue import LoginAttempt, LoginQueue

HERE = "10.0.0.1"
Flood = Callable[[int], tuple[str, int, str, str]]
"""Returns the address, port, user name and password of the nth login."""

FLOODS: dict[str, Flood] = {
    "one connection": lambda n: (HERE, 1, "root", f"p{n}"),
    "one connection, many names": lambda n: (HERE, 1, f"u{n}", f"p{n}"),
    "many connections": lambda n: (HERE, n % 400, "root", f"p{n}"),
    "new connections, one password": lambda n: (HERE, n, "root", "wrong"),
    "new connections, another user": lambda n: (HERE, n, "al", f"p{n}"),
    "new connections, many names": lambda n: (HERE, n, f"u{n}", f"p{n}"),
    "another address": lambda n: ("10.0.0.2", n, "root", f"p{n}"),
    "many addresses": lambda n: (f"10.0.1.{n % 200}", n, "root", f"p{n}"),
    "an IPv6 network": lambda n: (f"2001:db8::{n:x}", n, "root", f"p{n}"),
}


def attempt(host: str, port: int, name: str, password: str) -> LoginAttempt:
    return LoginAttempt((host, port), name, password.encode(), None, print)


@pytest.mark.parametrize("flood", FLOODS.values(), ids=FLOODS)
def test_root_is_checked_next(flood: Flood, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(login_queue, "COUNTS_MAX", 2000)
    queue = LoginQueue()
    for step in range(600):
        root = attempt(HERE, 9000 + step, "root", "right") if step > 90 and step % 9 == 0 else None
        if root:
            queue.add(root)
        for number in range(5 * step, 5 * step + 5):
            queue.add(attempt(*flood(number)))
        taken = queue.take()
        assert root is None or taken is root
        queue.on_checked(taken, taken is root)
        assert len(queue.counts) <= 2004
    queue.check()


def check_next(queue: LoginQueue) -> LoginAttempt:
    taken = queue.take()
    queue.on_checked(taken, taken.password == b"right")
    return taken


def test_a_burst_of_right_logins_is_served_and_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(login_queue, "COUNTS_MAX", 100)
    queue = LoginQueue()
    burst = {attempt(f"host {port % 300}", port, "al", "right") for port in range(1000)}
    for login in burst:
        queue.add(login)
    while burst:
        burst.remove(check_next(queue))
        assert len(queue.penalties) <= 200
    assert not (queue.waiting or queue.counts or queue.penalties)
    queue.check()


@pytest.mark.parametrize("at_once", [1, 2, 500])
def test_many_clients_behind_one_address_overtake_an_attacker(at_once: int) -> None:
    queue = LoginQueue()
    for port in range(1000):
        queue.add(attempt(HERE, port, "al", "right"))
    guesses = (attempt("10.0.0.2", n, "root", f"p{n}") for n in range(at_once + 6))
    for _ in range(at_once):
        queue.add(next(guesses))
    while HERE in queue.waiting:
        if check_next(queue).source != HERE:
            queue.add(next(guesses))  # fails after six guesses


def test_an_outdated_password_delays_a_login_burst_only_once() -> None:
    queue = LoginQueue()
    for port in range(200):
        queue.add(attempt(HERE, port, "al", "old" if port % 2 else "right"))
    assert [check_next(queue).password for _ in range(101)].count(b"right") == 100


def test_right_passwords_cannot_keep_another_address_waiting() -> None:
    queue = LoginQueue()
    for port in range(2):
        queue.add(attempt(HERE, port, "al", "mistyped"))
    check_next(queue)
    for port in range(1100):
        queue.add(attempt("10.0.0.2", port, "bo", "right"))
        check_next(queue)
    assert HERE not in queue.waiting

"""Simulates floods of wrong logins that arrive five times faster than they are checked."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvnode.base.limits import PASSWORDS_WAITING_MAX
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
            assert queue.add(root) is not root
        for number in range(5 * step, 5 * step + 5):
            dropped = queue.add(attempt(*flood(number)))
            assert dropped is None or dropped is not root
        taken = queue.take()
        assert root is None or taken is root
        queue.on_checked(taken, taken is root)
        assert queue.size <= PASSWORDS_WAITING_MAX and len(queue.counts) <= 2004
        queue.check()


def test_a_burst_of_right_logins_is_served_and_forgotten() -> None:
    queue = LoginQueue()
    burst = [attempt(HERE, port, "al", "right") for port in range(PASSWORDS_WAITING_MAX)]
    assert not any(map(queue.add, burst))
    for _ in range(PASSWORDS_WAITING_MAX):
        burst.remove(taken := queue.take())
        queue.on_checked(taken, True)
    assert not (burst or queue.waiting or queue.counts)

"""The poll loop of consensus and applier (server/loop)."""

import socket

from kvnode.server.loop import Loop


def test_requests_for_a_turn_are_coalesced() -> None:
    loop, turns = Loop(), []
    for ms in range(50):
        loop.turn_within(ms / 1000)
    loop.at_end(lambda: turns.append(loop.now))
    loop.at_end(lambda: loop.after(0.05, loop.stop))
    loop.run()
    assert len(turns) < 10  # one, and one for each signal that interrupts the wait


def test_stopping_the_loop_skips_the_rest_of_the_turn() -> None:
    """Later callbacks must not use resources that the stopping timer has closed."""
    loop, done = Loop(), []

    def stop() -> None:
        done.append("timer")
        loop.stop()

    loop.at_end(lambda: done.append("end"))
    loop.after(0.0, stop)
    loop.after(0.0, lambda: done.append("later"))
    loop.run()
    assert done == ["timer"]


def test_no_descriptor_is_served_after_a_stop() -> None:
    """SIGTERM closes the WAL, whose descriptor may be ready in the same turn."""
    loop, served = Loop(), []
    left, right = socket.socketpair()
    with left, right:
        for sock in (left, right):
            sock.send(b"x")
            loop.add(sock.fileno(), lambda: (served.append(1), loop.stop()))
        loop.run()
    assert len(served) == 1

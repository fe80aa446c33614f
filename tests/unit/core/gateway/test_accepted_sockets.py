"""Native clients don't keep the descriptors that a gateway reserves for itself."""

from __future__ import annotations

import fcntl
import resource
import socket

import pytest

from kvnode._core.gateway.accepted_sockets import AcceptedSockets
from kvnode.base.system.open_files import RESERVED_MAX
from tests.unit.core.gateway.one_member import OneMember

HIGH_FD = 900


@pytest.mark.parametrize("is_reserved", [False, True])
def test_a_reserved_descriptor_is_taken_back_although_lower_ones_are_free(
    monkeypatch: pytest.MonkeyPatch, is_reserved: bool
) -> None:
    accounts = OneMember().sinks.accounts
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as low,
        socket.socket(fileno=fcntl.fcntl(low, fcntl.F_DUPFD, HIGH_FD)) as accepted,
    ):
        limit = accepted.fileno() + RESERVED_MAX + (0 if is_reserved else 1)
        monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))
        events = iter([(accepted.fileno(), True)])
        AcceptedSockets(accounts, lambda: events, encrypted=False).poll()
        if is_reserved:
            with pytest.raises(ConnectionError):
                accepted.send(b"x")
        else:
            accepted.send(b"x")
            assert client.recv(1) == b"x"

"""The listening sockets that the supervisor opens for URLs."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from kvnode.base.errors import ConfigError
from kvnode.net.listening_sockets import open_sockets


def test_port_0_selects_a_free_port() -> None:
    ((url, socks),) = open_sockets(("http://127.0.0.1:0",), "listen-client-urls").items()
    assert [url] == [f"http://127.0.0.1:{sock.getsockname()[1]}" for sock in socks]
    socks[0].close()


def test_only_a_stale_unix_socket_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "x.sock"
    url = f"unix://{path}"
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(path))
    (sock,) = open_sockets((url,), "listen-client-urls")[url]
    with sock, pytest.raises(ConfigError, match="already in use; stop what uses it"):
        open_sockets((url,), "listen-client-urls")
    path.unlink()
    path.write_text("mine")
    with pytest.raises(ConfigError, match="already in use"):
        open_sockets((url,), "listen-client-urls")
    assert path.read_text() == "mine"

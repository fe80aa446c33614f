"""The listening sockets that the supervisor opens for URLs."""

import errno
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
    with sock, pytest.raises(ConfigError, match=r"in use; stop what uses it, or set [a-z-]*$"):
        open_sockets((url,), "listen-client-urls")
    path.unlink()
    path.write_text("mine")
    with pytest.raises(ConfigError, match="already in use"):
        open_sockets((url,), "listen-client-urls")
    assert path.read_text() == "mine"


def test_a_busy_port_may_be_a_native_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        url = f"http://127.0.0.1:{busy.getsockname()[1]}"
        with pytest.raises(ConfigError, match=r"in use.*native port.*--listen-zmq-urls=off"):
            open_sockets((url,), "listen-client-urls")


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]"])
def test_a_machine_without_ipv6_listens_on_ipv4(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    class OnlyIPv4(socket.socket):
        def __init__(self, family: int, *more: int) -> None:
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
            super().__init__(family, *more)

    monkeypatch.setattr(socket, "socket", OnlyIPv4)
    ((sock,),) = open_sockets((f"http://{host}:0",), "listen-client-urls").values()
    with sock:
        assert sock.getsockname()[0] == "0.0.0.0"


@pytest.mark.parametrize("host", ["127.000.000.001", "0177.0.0.1", "127.1", "0"])
def test_an_ambiguous_ipv4_address_is_refused(host: str) -> None:
    with pytest.raises(ConfigError, match="four numbers without leading zeros"):
        open_sockets((f"http://{host}:0",), "listen-client-urls")


def test_a_malformed_host_name_is_refused() -> None:
    with pytest.raises(ConfigError, match="the host name is not valid"):
        open_sockets(("http://a..b:0",), "listen-client-urls")

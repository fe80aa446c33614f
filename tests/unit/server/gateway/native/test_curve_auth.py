"""Tests CURVE authentication on the native port, and the parsing of key files."""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

from kvnode.base.connections.curve_keys import read_key, read_keys
from kvnode.base.errors import ConfigError
from kvnode.base.text.phrases import PLAIN_HANDSHAKE_FAILED
from kvnode.client.concurrency.futures import resolve
from kvnode.client.endpoints import parse_endpoints
from kvnode.client.links.native_connection import NativeConnection
from kvnode.client.links.native_curve import PROOF_REQUEST
from kvnode.server.gateway.native.curve_auth import CurveAuthenticator

KEY_REFUSED = "CURVE keys were refused"


def pair() -> tuple[str, str]:
    """Returns a new (public, secret) key pair."""
    public, secret = zmq.curve_keypair()
    return public.decode(), secret.decode()


class Port:
    """A ROUTER socket with CURVE enabled. A thread handles its authentication requests."""

    def __init__(self, folder: Path) -> None:
        self.public, secret = pair()
        (folder / "secret").write_text(secret)
        self.allowed = folder / "allowed"
        self.allowed.write_text("")
        self.loop = asyncio.new_event_loop()
        self.keys = CurveAuthenticator(str(folder / "secret"), str(self.allowed))
        self.socket: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.ROUTER)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.setsockopt(zmq.RCVTIMEO, 20_000)
        self.keys.protect(self.socket, self.loop)
        number = self.socket.bind_to_random_port("tcp://127.0.0.1")
        self.endpoint = f"tcp://127.0.0.1:{number}"
        self.thread = threading.Thread(target=self.loop.run_forever)
        self.thread.start()

    def close(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.keys.stop(self.loop)
        self.loop.close()
        self.keys.zap.close()
        self.socket.close()

    def refusal(self, *keys: str) -> str:
        """Returns why a client can't send, or "". `keys`: (client secret, server key), or none."""
        return asyncio.run(self._refusal(keys or None))

    async def _refusal(self, keys: Any) -> str:
        loop = asyncio.get_running_loop()
        ended = loop.create_future()
        (endpoint,) = parse_endpoints(self.endpoint)
        client = NativeConnection(
            endpoint,
            lambda: asyncio.sleep(0, endpoint),
            keys,
            lambda message: None,
            lambda error: resolve(ended, str(error)),
        )
        loop.add_reader(int(self.socket.FD), self._look, ended)
        try:
            return await asyncio.wait_for(ended, 20.0)
        finally:
            client.close()

    def _look(self, ended: Any) -> None:
        if self.socket.getsockopt(zmq.EVENTS) & zmq.POLLIN:  # type: ignore[operator]
            assert self.socket.recv_multipart()[1] == PROOF_REQUEST
            resolve(ended, "")


@pytest.fixture
def port(tmp_path: Path) -> Iterator[Port]:
    made = Port(tmp_path)
    yield made
    made.close()


def test_only_allowed_keys_are_accepted(port: Port) -> None:
    (ours, secret), (other, others) = pair(), pair()
    mine = secret, port.public
    assert KEY_REFUSED in port.refusal(*mine)
    port.allowed.write_text(f"# clients\n{ours}  a deployment\n")  # reloaded immediately
    assert not port.refusal(*mine)
    assert KEY_REFUSED in port.refusal(others, port.public)
    # With a wrong server key, the server can't decrypt the first message, and just disconnects.
    assert "cannot connect" in port.refusal(secret, other)
    assert PLAIN_HANDSHAKE_FAILED in port.refusal()
    port.allowed.write_text("cut off")
    assert not port.refusal(*mine)
    port.allowed.write_text(other)
    assert KEY_REFUSED in port.refusal(*mine)
    assert not port.refusal(others, port.public)


def test_key_files(tmp_path: Path) -> None:
    file, (public, _) = tmp_path / "keys", pair()
    file.write_text(f"\n# {public}\n{public} # mine\n")
    assert read_keys(str(file)) == [public]
    assert read_key(str(file)) == public
    for content, expected in (
        ("", "must have one key, but has 0"),
        (f"{public}\n{public}", "has 2"),
        (public[1:], "line 1: expected a key of 40 characters"),
        ("é", "line 1"),
    ):
        file.write_text(content)
        with pytest.raises(ConfigError, match=expected):
            read_key(str(file))
    with pytest.raises(ConfigError, match="No such file"):
        read_keys(str(tmp_path / "none"))

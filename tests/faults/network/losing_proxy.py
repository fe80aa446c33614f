"""A proxy that loses a chosen call between a client and a node."""

from collections.abc import Callable

from tests.support.faults.tcp_proxy import Flow, TcpProxy


class LosingProxy(TcpProxy):
    """Loses one request or its response, together with the connection. It knows both protocols."""

    _lost = ""

    def lose(self, what: str, skip: int = 0, then: Callable[[], object] = lambda: None) -> None:
        """Loses the next "request" or "response" after `skip` requests, and calls `then`."""
        self._skip, self._then, self._sent, self._lost = skip, then, False, what

    @property
    def armed(self) -> bool:
        return bool(self._lost)

    async def forward(self, flow: Flow) -> None:
        while data := await flow.read():
            if not self._lets_through(data, from_client=flow.lane is self.up):
                raise ConnectionAbortedError
            await flow.write(data)

    def _lets_through(self, data: bytes, from_client: bool) -> bool:
        if not self._lost or not _has_call(data):
            return True
        if from_client:
            self._skip -= 1
            self._sent = self._skip < 0
        if not self._sent or from_client != (self._lost == "request"):
            return True
        self._lost = ""
        self._then()
        return False


def _has_call(data: bytes) -> bool:
    """Whether whole frames include native REQUESTS or RESPONSES, or HTTP/2's HEADERS."""
    if b"KVN1" in data:
        return b"KVN1\x03" in data or b"KVN1\x04" in data
    while len(data) >= 9 and data[3] != 1:
        data = data[9 + int.from_bytes(data[:3]) :]
    return len(data) >= 9

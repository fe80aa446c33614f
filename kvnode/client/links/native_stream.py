"""A stream of the native protocol: a watch, a snapshot, or a range in parts.

It shares the link's connection, and ends when that is lost. A slow reader must not hold up the
other requests there. So the stream has its own flow-control window, and reports to the node what
has been read.
"""

from collections.abc import Callable

from kvnode.base.codes import RETRYABLE, STATUS, Code
from kvnode.base.errors import RequestError
from kvnode.base.wire.protocol import State
from kvnode.client.links.link import ConnectionLost, Stream
from kvnode.net import native

WINDOW_BYTES = 4 << 20
"""The client buffers this many unread bytes of a stream. The gateway holds back the rest."""


class NativeStream(Stream):
    """`send` passes a message to the connection.

    `cancel` is called with the stream's number when the reader closes it.
    """

    def __init__(
        self, number: int, kind: int, send: Callable[[bytes], None], cancel: Callable[[int], None]
    ) -> None:
        super().__init__()
        self.number = number
        self._kind = kind
        self._send = send
        self._cancel = cancel
        self._parts: list[bytes] = []
        self._consumed_bytes = 0  # bytes that were read but not yet reported to the gateway
        self._error: Exception | None = None

    def send(self, body: bytes) -> None:
        if not self._ended:
            self._send(native.encode_stream(self.number, self._kind, WINDOW_BYTES, body))

    def close(self) -> None:
        if not self._ended:
            self._cancel(self.number)
            self.end(None)

    def _raise_if_failed(self) -> None:
        if self._error is not None:
            raise self._error

    def _on_consumed(self, size: int) -> None:
        self._consumed_bytes += size
        if self._consumed_bytes >= WINDOW_BYTES // 4 and not self._ended:
            self._send(native.encode_taken(self.number, self._consumed_bytes))
            self._consumed_bytes = 0

    # --- called by the link -----------------------------------------------------------------------

    def on_response(self, code: int, state: int, body: bytes) -> None:
        """Handles a message, a part of a message, or the end of the stream."""
        if not state & State.MORE:
            self.end(_refusal(code, body) if code else None)
            return
        self._parts.append(body)
        if not state & State.PART:
            self._messages.append(b"".join(self._parts))
            self._parts.clear()
            self._changed.set()

    def end(self, error: Exception | None) -> None:
        """Ends the stream. `receive` returns the buffered messages and then raises `error`."""
        self._ended = True
        self._error = error
        self._changed.set()


def _refusal(code: int, detail: bytes) -> Exception:
    text = detail.decode("utf-8", "replace")
    if code in RETRYABLE:
        return ConnectionLost(text or STATUS[Code(code)][1], code)  # try another member
    if code in set(Code):
        return RequestError(Code(code), text)
    return ConnectionLost(f"unknown refusal code {code}", code)

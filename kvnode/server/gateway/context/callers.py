"""A client that waits for a response, and the callbacks that deliver one."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from kvnode.base.connections.authors import NO_CLIENT
from kvnode.base.connections.source_address import SocketAddress

Done = Callable[[int, bytes], None]
"""done(code, body): a `Code`, and either the encoded response or the detail of the error."""

ChangeDone = Callable[[int, Any], None]
"""done(code, result) after a membership change: the member's id, or the detail of an error."""


class Caller(ABC):
    """A client that waits for the response to one request."""

    client = NO_CLIENT
    """The client's identity, which is known once its first message has arrived."""
    open = True
    """False once the call has finished or its client has disconnected."""
    _on_disconnect: Callable[[], object] | None = None

    @abstractmethod
    def peer(self) -> SocketAddress:
        """Return the address of the client's connection."""

    def when_disconnected(self, callback: Callable[[], object] | None) -> None:
        """Call `callback` if the client disconnects. It replaces any earlier one."""
        self._on_disconnect = callback

    def on_disconnected(self) -> None:
        self.open = False
        # The callback often refers back to this object, and the cycle would delay freeing.
        callback, self._on_disconnect = self._on_disconnect, None
        if callback is not None:
            callback()

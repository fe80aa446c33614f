"""The event loop of consensus and the applier: descriptors, timers and idle work.

Each turn makes one `epoll_wait`, runs the callbacks of ready descriptors and due timers, and then
the `at_end` callbacks. net/event_loop implements this. It doesn't use asyncio, because a
single put passes through two of these loops and every wake-up adds to its latency.

Invariants:
  1. A descriptor's callback runs at most once per turn.
  2. `at_end` callbacks run after the others, so a turn's output is sent as one batch.
  3. An event source whose `pending()` is true is served without waiting for its descriptor, because
     ZeroMQ's descriptors are edge-triggered.
"""

import signal
import socket
from collections.abc import Callable

from kvnode.net.event_loop import EventLoop

Callback = Callable[[], None]


class Loop(EventLoop):
    """Runs until `stop`. Times are monotonic seconds."""

    def every(self, seconds: float, callback: Callback) -> None:
        """Calls `callback` repeatedly, `seconds` apart."""

        def again() -> None:
            self.after(seconds, again)
            callback()

        self.after(seconds, again)

    def on_signal(self, callback: Callback, *signals: int) -> None:
        """Calls `callback` from the loop when one of the signals arrives."""
        read, write = socket.socketpair()
        read.setblocking(False)
        write.setblocking(False)
        signal.set_wakeup_fd(write.fileno(), warn_on_full_buffer=False)
        for number in signals:
            signal.signal(number, lambda *_: None)

        def on_wakeup() -> None:
            if read.recv(64):
                callback()

        self._signal_sockets = (read, write)
        self.add(read.fileno(), on_wakeup)

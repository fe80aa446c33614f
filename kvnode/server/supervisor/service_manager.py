"""systemd's notify protocol, sd_notify(3), through which the supervisor reports its state.

Each message is one datagram to the socket in NOTIFY_SOCKET. Without that variable, nothing is sent.
With WatchdogSec=, the service manager also expects regular messages, and kills a node that sends
none. During the start, the node extends TimeoutStartSec= instead.
"""

import logging
import os
import socket
import time
from collections.abc import Mapping

from kvnode.server.heartbeats import INTERVAL_SECONDS

log = logging.getLogger("supervisor")

SEND_SECONDS = 1.0
EXTENSION_US = 90_000_000


class ServiceManager:
    """The service manager that started this process, if there is one."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self.address = environ.get("NOTIFY_SOCKET", "")
        if self.address.startswith("@"):  # an address in Linux's abstract namespace
            self.address = "\0" + self.address[1:]
        usec = environ.get("WATCHDOG_USEC", "")
        is_for_this_process = environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        has_watchdog = self.address and is_for_this_process and usec.isdigit()
        self.watchdog_seconds = int(usec) / 1e6 if has_watchdog else 0
        """The maximum time between heartbeats, or 0 if none are expected."""
        self.interval = INTERVAL_SECONDS
        """The seconds between two calls of `report_alive`."""
        if self.watchdog_seconds:
            self.interval = min(self.interval, self.watchdog_seconds / 4)
        self.has_started = False
        self.extend_at = time.monotonic() + INTERVAL_SECONDS

    def report_started(self, status: str) -> None:
        """Ends the wait of `systemctl start` and of the boot. `systemctl status` shows `status`."""
        if not self.has_started:
            self.has_started = True
            self.notify("READY=1")
        self.notify(f"STATUS={status}")

    def report_alive(self) -> None:
        """Keeps the service manager from ending the node."""
        if not self.has_started and time.monotonic() >= self.extend_at:
            self.extend_at = time.monotonic() + INTERVAL_SECONDS
            self.notify(f"EXTEND_TIMEOUT_USEC={EXTENSION_US}")
        if self.has_started and self.watchdog_seconds:
            self.notify("WATCHDOG=1")

    def notify(self, message: str) -> None:
        """Sends a message such as STOPPING=1. Blocking: up to SEND_SECONDS on a full queue."""
        if not self.address:
            return
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
                sock.settimeout(SEND_SECONDS)
                sock.sendto(message.encode(), self.address)
        except OSError as error:
            log.error(f"can't send {message} to NOTIFY_SOCKET: {error}")

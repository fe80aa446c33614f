"""Asks DNS on threads of its own, so that no loop waits for it, and logs when DNS is slow.

Invariants:
  1. Each lookup has its own thread, so a slow name delays no other. At most LOOKUPS_MAX run at a
     time, and one for each key.
  2. A lookup is never cancelled. Its answer is kept until the next one, so a caller that could not
     wait finds it later. A failure replaces no answer.
"""

import logging
import math
import socket
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from ipaddress import ip_address
from typing import NamedTuple

from kvnode.base.system.thread_signals import leave_signals_to_main_thread

log = logging.getLogger("peers")

LOOKUPS_MAX = 256
KEYS_MAX = 4096
SLOW_SECONDS = 1.0
_TRY_AGAIN = 2  # h_errno, if no name server has answered a reverse lookup


class DnsAnswer(NamedTuple):
    """What DNS has found, which may be nothing. `failure` says why DNS did not answer."""

    found: Sequence[str]
    failure: str = ""


def is_address(host: str) -> bool:
    """Returns whether `host` is an IP address."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def addresses_of(name: str) -> DnsAnswer:
    """Returns a name's addresses in a stable order, IPv4 first. Blocking: on DNS."""
    try:
        rows = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except UnicodeError:
        return DnsAnswer(())
    except OSError as error:
        unknown = error.errno in (socket.EAI_NONAME, socket.EAI_NODATA)
        return DnsAnswer((), "" if unknown else str(error.strerror))
    hosts = {(family, str(host)) for family, _, _, _, (host, *_) in rows}
    return DnsAnswer([host for _, host in sorted(hosts)])


def names_of(address: str) -> DnsAnswer:
    """Returns the names of an address. Blocking: on DNS."""
    try:
        name, aliases, _ = socket.gethostbyaddr(address)
    except OSError as error:
        return DnsAnswer((), str(error.strerror) if error.errno == _TRY_AGAIN else "")
    return DnsAnswer([name, *aliases])


class Resolver:
    """Runs `look_up(key)`. After each lookup, that thread calls `on_answer`."""

    def __init__(
        self, look_up: Callable[[str], DnsAnswer], on_answer: Callable[[], None] = lambda: None
    ) -> None:
        self._look_up = look_up
        self._on_answer = on_answer
        self._lock = threading.Lock()
        self._running: dict[str, Future[DnsAnswer]] = {}
        self._answers: dict[str, tuple[DnsAnswer, float]] = {}  # with their times, oldest first
        self._troubled: set[str] = set()  # keys whose last lookup was slow or failed

    def start(self, key: str) -> Future[DnsAnswer]:
        """Starts a lookup, or returns the one that is running. Blocking: never."""
        with self._lock:
            if key in self._running:
                return self._running[key]
            future: Future[DnsAnswer] = Future()
            future.set_running_or_notify_cancel()
            if len(self._running) >= LOOKUPS_MAX:
                future.set_result(DnsAnswer((), "too many lookups are waiting"))
            else:
                threading.Thread(target=self._run, args=(key,), name="dns", daemon=True).start()
                self._running[key] = future
            return future

    def last(self, key: str, age_seconds_max: float = math.inf) -> DnsAnswer | None:
        """Returns the last answer, or None if there is none that is recent enough."""
        with self._lock:
            answer, since = self._answers.get(key, (None, 0.0))
        return answer if time.monotonic() - since <= age_seconds_max else None

    def _run(self, key: str) -> None:
        leave_signals_to_main_thread()
        begun = time.monotonic()
        answer = self._look_up(key)
        self._report(key, answer, time.monotonic() - begun)
        with self._lock:
            future = self._running.pop(key)
            if not answer.failure:
                self._answers.pop(key, None)
                self._answers[key] = answer, time.monotonic()
            if len(self._answers) > KEYS_MAX:
                del self._answers[next(iter(self._answers))]
        future.set_result(answer)
        self._on_answer()

    def _report(self, key: str, answer: DnsAnswer, seconds: float) -> None:
        """Logs a slow or failed lookup, unless the previous one for this key was too."""
        if not answer.failure and seconds < SLOW_SECONDS:
            self._troubled.discard(key)
        elif key not in self._troubled and len(self._troubled) < KEYS_MAX:
            self._troubled.add(key)
            outcome = f"failed ({answer.failure})" if answer.failure else "answered"
            log.warning(
                f"DNS {outcome} after {seconds:.1f} s for {key!r}, which can delay the "
                "connections between members: check this machine's name server"
            )

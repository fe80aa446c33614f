"""Ways to keep a running member of kvnode from doing its work, for the length of a block."""

import signal
import threading
import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager

from tests.support.servers.cluster import MemberNode
from tests.support.servers.process import send_signal

LAG_SECONDS = 0.7
RUN_SECONDS = 0.02  # between two pauses of a lagging member
Fault = Callable[[MemberNode], AbstractContextManager[None]]


@contextmanager
def _stopped(pids: Collection[int]) -> Iterator[None]:
    for pid in pids:
        send_signal(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            send_signal(pid, signal.SIGCONT)


def frozen(node: MemberNode) -> AbstractContextManager[None]:
    return _stopped(node.process_ids().values())


def hung_applier(node: MemberNode) -> AbstractContextManager[None]:
    return _stopped([node.process_ids()["applier"]])


@contextmanager
def lagging(node: MemberNode) -> Iterator[None]:
    """Its consensus runs only for a moment every LAG_SECONDS."""
    is_over, pid = threading.Event(), node.process_ids()["consensus"]

    def keep_pausing() -> None:
        while not is_over.is_set():
            with _stopped([pid]):
                is_over.wait(LAG_SECONDS)
            time.sleep(RUN_SECONDS)

    with ThreadPoolExecutor(1) as pool:
        pauses = pool.submit(keep_pausing)
        try:
            yield
        finally:
            is_over.set()
        pauses.result()

"""A thread that does blocking disk work for an event loop."""

import os
import select
import threading
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue

from kvnode.base.system.priority import lower_thread_priority


class Worker[Result]:
    """Runs jobs in order. A job has an outcome if it raises or returns something other than None.

    The descriptor is readable exactly as long as an outcome is waiting to be collected.
    `nice` lowers the thread's priority by this much.
    """

    def __init__(self, name: str, nice: int = 0) -> None:
        self._event = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_SEMAPHORE)
        self._jobs: SimpleQueue[Callable[[], Result | None] | None] = SimpleQueue()
        self._outcomes: deque[Result | Exception] = deque()
        self._thread = threading.Thread(target=self._run, args=(nice,), name=name, daemon=True)
        self._thread.start()
        self.id = self._thread.native_id or 0  # the kernel's ID of the thread

    def fileno(self) -> int:
        """Returns the descriptor for the event loop to watch."""
        return self._event

    def submit(self, job: Callable[[], Result | None]) -> None:
        """Queues a job."""
        self._jobs.put(job)

    def has_outcome(self) -> bool:
        """Returns whether there is an outcome to collect."""
        return bool(self._outcomes)

    def collect(self) -> Result | Exception | None:
        """Returns the oldest outcome, or None if there is none yet."""
        if not self._outcomes:
            return None
        os.eventfd_read(self._event)  # waits if the thread has not written it yet
        return self._outcomes.popleft()

    def wait_outcome(self, seconds: float | None = None) -> bool:
        """Blocks until there is an outcome to collect. Returns False if `seconds` pass first."""
        poll = select.poll()
        poll.register(self._event, select.POLLIN)
        return bool(poll.poll(None if seconds is None else seconds * 1000))

    def close(self) -> None:
        """Waits for the queued jobs, then stops the thread and discards uncollected outcomes."""
        if self._thread.is_alive():
            self._jobs.put(None)
            self._thread.join()
            self._outcomes.clear()
            os.close(self._event)

    def _run(self, nice: int) -> None:
        lower_thread_priority(nice)
        while job := self._jobs.get():
            try:
                outcome: Result | Exception | None = job()
            except Exception as error:
                outcome = error
            if outcome is not None:
                self._outcomes.append(outcome)
                os.eventfd_write(self._event, 1)

"""The thread on which a blocking `Client` runs its `AsyncClient`.

A caller puts a job into the thread's inbox, writes a byte to a pipe, and waits for a `PendingCall`.

Invariants:
  1. A signal handler may raise, or call the client, anywhere in a calling thread. So that thread
     holds no lock and catches no OSError. This rules out `run_coroutine_threadsafe`, which does
     both, and would swallow a handler's TimeoutError.
  2. Each process has its own thread, started by its first call. A forked child never uses or closes
     what it has inherited.
  3. The thread has no reference to `BackgroundLoop`, so a forgotten client is collected and closed.
  4. Python freezes the thread after the exit handlers. Later finalizers must not wait for it.
"""

import asyncio
import os
import warnings
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from sys import is_finalizing
from threading import get_ident
from typing import Any, BinaryIO

from kvnode.base.errors import CallerError, UncertainError
from kvnode.client.concurrency import threads
from kvnode.client.concurrency.forks import current_process
from kvnode.client.concurrency.futures import OnLoop
from kvnode.client.concurrency.threads import Job
from kvnode.client.misuse import CLOSED

WAIT_STEP_SECONDS = 0.25
"""A signal that arrives just before a wait does not end it. Its handler runs after this long."""
STOP_SECONDS = 2.0
"""How long closing waits for the thread, which normally ends within a millisecond."""
LAST_CALLS_SECONDS = 0.1
"""How long the calls of a closed client get to report their own errors."""

new_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.SelectorEventLoop


class LoopThread:
    """An asyncio loop in a thread of one process. It awaits `clean_up` before it ends."""

    def __init__(self, clean_up: Callable[[], Awaitable[None]]) -> None:
        self.process = current_process()
        self.ident = 0
        self.stopped = False
        self.failure: OSError | None = None  # why the loop could not start
        self.inbox: deque[Job] = deque()
        self.running: dict[asyncio.Future[Any], PendingCall[Any]] = {}
        self._clean_up = clean_up
        self._stopping = asyncio.Event()
        self._job_starter = threads.callers_job_starter()
        self._writer: BinaryIO | None = None
        self._starts = count()
        self._joins: list[threads.Wait] = []

    def start(self) -> None:
        """Starts the thread. If callers race or are interrupted, the extra threads exit."""
        if not self._joins:
            self._joins.append(threads.start_thread(self._run, "kvnode-client"))

    def post(self, job: Job) -> None:
        """Makes the loop run a job."""
        self.inbox.append(job)
        self.wake()

    def wake(self) -> None:
        """Makes the loop run the jobs in the inbox."""
        try:
            if self._writer is not None:
                self._writer.write(b"\0")
        except OSError, ValueError:
            if not self.stopped:
                raise

    def stop(self) -> None:
        """Ends the open calls and the thread."""
        if self.stopped or is_finalizing():
            return
        self.post(self._stopping.set)
        if get_ident() != self.ident:
            for join in self._joins:
                join(STOP_SECONDS)

    def on_done(self, future: asyncio.Future[Any]) -> None:
        """Passes the outcome of a running call to its caller."""
        error = CallerError(CLOSED) if future.cancelled() else future.exception()
        self.running.pop(future)._finish(future.result() if error is None else None, error)

    def _run(self) -> None:
        if next(self._starts) > 0:  # another thread was first; `next` is atomic
            return
        self.ident = get_ident()
        threads.job_starter.set(self._job_starter)
        with ExitStack() as pipe:
            try:
                reader, writer = os.pipe()
                pipe.enter_context(open(reader, "rb"))  # gevent would postpone an os.close
                os.set_blocking(writer, False)
                self._writer = pipe.enter_context(open(writer, "wb", buffering=0))
                self.wake()
                with asyncio.Runner(loop_factory=new_loop) as runner:
                    runner.run(self._serve(reader))
            except OSError as error:
                self.failure = error
            finally:
                self.stopped = True

    async def _serve(self, reader: int) -> None:
        loop = asyncio.get_running_loop()
        loop.add_reader(reader, self._run_jobs, reader)
        await self._stopping.wait()
        loop.remove_reader(reader)
        await self._clean_up()
        if self.running:
            await asyncio.wait(self.running, timeout=LAST_CALLS_SECONDS)

    def _run_jobs(self, reader: int) -> None:
        os.read(reader, 4096)
        for _ in range(len(self.inbox)):
            self.inbox.popleft()()


class PendingCall[T]:
    """A call that may still be running. One thread waits for it."""

    __slots__ = ("_outcome", "_thread", "_wakeups")

    def __init__(self, thread: LoopThread) -> None:
        self._thread = thread
        self._outcome: tuple[Any, BaseException | None] | None = None
        self._wakeups: list[Job] = []

    def done(self) -> bool:
        """Whether `result` returns or raises without waiting."""
        if self._outcome is not None:
            return True
        return self._thread.stopped or is_finalizing() or self._thread.process != current_process()

    def result(self) -> T:
        """Waits for the call. Returns its result, or raises its error."""
        result, error = self._outcome or self._wait()
        if error is not None:
            raise error
        return result  # type: ignore[no-any-return]

    def _wait(self) -> tuple[Any, BaseException | None]:
        if not self.done():
            _refuse_to_block(self._thread)
            wait, wake = threads.new_wakeup()
            self._wakeups.append(wake)
            self._thread.wake()
            while not self.done():
                wait(WAIT_STEP_SECONDS)
        if self._outcome is None:
            self._outcome = (None, self._thread_gone_error())
        return self._outcome

    def _thread_gone_error(self) -> Exception:
        if self._thread.process != current_process():
            return UncertainError("the call started before a fork, so the parent gets its response")
        return self._thread.failure or CallerError(CLOSED)

    # --- on the loop ------------------------------------------------------------------------------

    def _start(self, work: Callable[[], Awaitable[T]]) -> None:
        try:
            future = asyncio.ensure_future(work())
        except Exception as error:
            self._finish(None, error)
        else:
            self._thread.running[future] = self
            future.add_done_callback(self._thread.on_done)

    def _finish(self, result: Any, error: BaseException | None) -> None:
        self._outcome = result, error
        with suppress(IndexError):  # nobody waits yet, or another thread has woken the caller
            self._wakeups.pop()()

    async def _abandon(self, undo: Callable[[T], Awaitable[object]] | None) -> None:
        """Cancels the call. If it has succeeded anyway, `undo` gets its result."""
        for future in [task for task, call in self._thread.running.items() if call is self]:
            future.cancel()
            await asyncio.wait([future])
        if undo is not None and self._outcome is not None:
            result, error = self._outcome
            if error is None:
                await undo(result)


def _refuse_to_block(thread: LoopThread) -> None:
    if get_ident() == thread.ident and not thread.stopped:
        raise CallerError(
            "a blocking call on the client's own thread would wait for ever: "
            "make it from another thread"
        )


class BackgroundLoop:
    """Runs coroutines for blocking callers. `name` describes the client in a ResourceWarning."""

    def __init__(self, name: str, clean_up: Callable[[], Awaitable[None]]) -> None:
        self.closed = False
        self._clean_up = clean_up
        self._threads: dict[int, LoopThread] = {}
        self._finalizer = weakref.finalize(self, _stop_forgotten, name, self._threads)
        self._finalizer.atexit = False  # the program's exit handlers may still use the client

    def run[T](
        self, work: Callable[[], Awaitable[T]], undo: Callable[[T], Awaitable[object]] | None = None
    ) -> T:
        """Awaits `work()` on the loop and returns its result.

        An exception that interrupts the wait, such as Ctrl-C, cancels the work. With `undo`, the
        exception is raised only after the work has cleaned up, or `undo` has reverted its result.
        """
        thread = self.thread()
        _refuse_to_block(thread)
        pending: PendingCall[T] = PendingCall(thread)
        try:
            thread.inbox.append(partial(pending._start, work))
            return pending.result()
        except BaseException as error:
            interrupted = pending._outcome is None or pending._outcome[1] is not error
            if interrupted and thread.process == current_process():
                abandoned: PendingCall[None] = PendingCall(thread)
                thread.post(partial(abandoned._start, partial(pending._abandon, undo)))
                if undo is not None:
                    abandoned._wait()
            raise

    def run_here[T](self, job: Callable[[OnLoop], Coroutine[Any, Any, T]]) -> T:
        """Runs a coroutine in the caller's thread. It may await only the OnLoop that it is given.

        That function blocks instead of suspending, so the coroutine ends in its first step.
        """

        async def on_loop(work: Callable[[], Awaitable[Any]]) -> Any:
            return self.run(work)

        try:
            job(on_loop).send(None)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        raise AssertionError("the coroutine has suspended outside a loop")

    def run_unless_closed(self, work: Callable[[], Awaitable[object]]) -> None:
        """Like `run`, for cleaning up, which closing the client makes unnecessary."""
        try:
            thread = self.thread()
            if get_ident() == thread.ident:  # the garbage collector runs finalizers here too
                pending: PendingCall[object] = PendingCall(thread)
                thread.post(partial(pending._start, work))
            else:
                self.run(work)
        except CallerError:
            if not (self.closed or is_finalizing()):
                raise

    def close(self) -> None:
        """Stops this process's thread. Later calls raise CallerError."""
        self.closed = True
        self._finalizer.detach()
        if (thread := self._threads.get(current_process())) is not None:
            thread.stop()

    def thread(self) -> LoopThread:
        """Returns this process's thread, and starts it if needed. Errors: CallerError if closed."""
        if is_finalizing():
            raise CallerError(
                "Python is shutting down and has stopped the client's thread: "
                "make this call earlier, for example with atexit"
            )
        process = current_process()
        thread = self._threads.get(process)
        if thread is None:  # callers may race, and `setdefault` is atomic
            thread = self._threads.setdefault(process, LoopThread(self._clean_up))
        if self.closed:
            raise CallerError(CLOSED)
        if thread.failure is not None:
            thread = self._threads[process] = LoopThread(self._clean_up)
        thread.start()
        return thread


def _stop_forgotten(name: str, by_process: dict[int, LoopThread]) -> None:
    if (thread := by_process.get(current_process())) is not None:
        thread.stop()
        warnings.warn(f"unclosed {name}: call close() or use `with`", ResourceWarning, stacklevel=3)

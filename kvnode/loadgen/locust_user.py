"""A Locust user that runs a workload file, so that several machines can share a load.

    from kvnode.loadgen import locust_user

    class Shop(locust_user.WorkloadUser):
        workload = "shop.yaml"

Each user runs the whole workload under a prefix of its own, until Locust stops it or its `total` is
reached. It uses the same loop as `kvnode bench`, so one user for each worker is enough.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable
from typing import Any, ClassVar, Protocol

import gevent
import numpy as np
from gevent.threadpool import ThreadPoolExecutor
from locust import User, events, task
from locust.env import Environment
from locust.exception import StopUser
from locust.runners import MasterRunner, WorkerRunner

from kvnode.base.errors import KvnodeError
from kvnode.loadgen.measurement import Observer
from kvnode.loadgen.prefix_sandbox import PARENT_PREFIX, PrefixSandbox
from kvnode.loadgen.recorder import Errors, Recorder
from kvnode.loadgen.sending.tally import UNANSWERED
from kvnode.loadgen.target import Target
from kvnode.loadgen.workload import Workload, read_workload

YEAR_SECONDS = 365 * 24 * 3600
SAMPLES_PER_YIELD = 1000
FINISH_SECONDS = 120
FINISH = "kvnode_finish"

log = logging.getLogger(__name__)
_loads: set[_Reporter] = set()  # those that run in this process


class _EventHook(Protocol):
    """Locust's EventHook, which has no types of its own."""

    def add_listener(self, handler: Callable[..., object]) -> object: ...

    def fire(self, **fields: object) -> None: ...


def _listen(event: _EventHook, handler: Callable[..., object]) -> None:
    event.add_listener(handler)


class _Reporter(Observer):
    """Passes each outcome to Locust. A response's length is its number of keys or events."""

    executor = ThreadPoolExecutor

    def __init__(self, environment: Environment) -> None:
        self._event: _EventHook = environment.events.request
        self._preloading = False

    def on_start(self, target: str, workload: Workload, preloading: bool) -> None:
        self._preloading = preloading

    def on_samples(self, recorder: Recorder, samples: np.ndarray, errors: Errors) -> None:
        if self._preloading:
            return
        waits = defaultdict[int, list[float]](list)
        for index, (_, latency_ns, number, keys, unanswered) in enumerate(samples.tolist()):
            if unanswered:
                waits[number] += [latency_ns / 1e6] * unanswered
            else:
                self.fire(
                    recorder.names[number], latency_ns / 1e6 if latency_ns >= 0 else None, keys
                )
            if index % SAMPLES_PER_YIELD == 0:
                gevent.sleep()  # lets the worker send its heartbeats
        for (number, text), count in errors.items():
            for index in range(count):
                ms = waits[number].pop() if text.startswith(UNANSWERED) and waits[number] else None
                self.fire(recorder.names[number], ms, error=text)
                if index % SAMPLES_PER_YIELD == 0:
                    gevent.sleep()

    def fire(self, name: str, ms: float | None = None, keys: int = 0, error: str = "") -> None:
        self._event.fire(
            request_type="etcd",
            name=name,
            response_time=ms,
            response_length=keys,
            exception=error or None,
            context={},
        )


class WorkloadUser(User):
    """Runs `workload` on the comma-separated URLs in Locust's --host."""

    abstract = True
    workload = "put"
    """The name of a built-in workload, or the path of a file that every worker has."""
    changes: ClassVar[dict[str, Any]] = {}
    """New values for the workload's fields, such as {"rate": 2000}."""
    prefix: str = PARENT_PREFIX
    """Each user creates a prefix of its own below this one."""
    verify = False
    """True checks each response and event, like `kvnode bench --verify`."""
    compact = False
    """True allows compactions, which discard the history of the whole store."""

    def target(self) -> Target:
        """Returns the cluster under test. Override it to add a user or certificates."""
        return Target(self.host or "--host", (self.host or "").split(","))

    def on_start(self) -> None:
        # Locust stops a user by killing its greenlet. This one survives to report and clean up.
        self._reporter = _Reporter(self.environment)
        self._load = gevent.spawn(self._run_load)
        _loads.add(self._reporter)
        self._load.link(lambda _: _loads.remove(self._reporter))

    @task
    def wait_for_load(self) -> None:
        """Ends the user when the load has ended."""
        self._load.join()
        raise StopUser

    def on_stop(self) -> None:
        self._reporter.stop()
        self._load.join()

    def _run_load(self) -> None:
        try:
            workload = read_workload(
                self.workload, **{"duration": YEAR_SECONDS, "warm_up": 0, **self.changes}
            )
            runner = self.environment.runner
            if isinstance(runner, WorkerRunner):
                workload.seed += runner.worker_index
            with PrefixSandbox(
                self.target(),
                self._reporter,
                parent=self.prefix,
                verify=self.verify,
                compact=self.compact,
            ) as sandbox:
                measurement = sandbox.run(workload)
            for text in filter(None, (*measurement.notes, sandbox.leftover)):
                log.info(text)
            for text in measurement.findings:
                self._reporter.fire("verify", error=text)
        except KvnodeError as error:
            log.error(error)
            self._reporter.fire("setup", error=str(error))


def _finish_before_quitting(environment: Environment, **_: object) -> None:
    """A master that quits waits only half a second for the last figures. So it first ends the
    loads, and waits until each worker's regular report says that they have ended."""
    runner = environment.runner
    finished: set[str] = set()

    def end_loads(**_: object) -> None:
        for reporter in _loads:
            reporter.stop()

    def on_report(client_id: str, data: dict[str, Any], **_: object) -> None:
        if data.get(FINISH):
            finished.add(client_id)

    def wait_for_workers(**_: object) -> None:
        assert isinstance(runner, MasterRunner)
        finished.clear()
        runner.send_message(FINISH)
        with gevent.Timeout(FINISH_SECONDS, exception=False):
            while {worker.id for worker in runner.clients.running} - finished:
                gevent.sleep(0.1)

    if isinstance(runner, WorkerRunner):
        runner.register_message(FINISH, end_loads)
        _listen(events.report_to_master, lambda data, **_: data.update({FINISH: not _loads}))
    elif isinstance(runner, MasterRunner):
        _listen(events.worker_report, on_report)
        _listen(events.test_stopping, wait_for_workers)


_listen(events.init, _finish_before_quitting)

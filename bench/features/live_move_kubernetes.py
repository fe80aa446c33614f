"""Moves the store of a real API server: `python -m bench.features.live_move_kubernetes`.

The store and the steps are those of live_move.py. kube-controller-manager has its default timers,
so it exits if it can't renew its leadership for 10 s.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from http.client import HTTPException
from itertools import count, pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event, Thread

from bench.features.live_move import row
from tests.deploy.kubernetes import ApiServer, tls_storage_flags
from tests.soak.kubernetes import HEADERS, revision_of, send
from tests.support.moves.installation import RELEASES, running_etcd
from tests.support.servers.process import Server
from tests.support.servers.programs import program
from tests.support.waiting import wait_until

OBJECTS = {
    "configmaps": {"data": {"padding": "x" * 1000}},
    "events": {"involvedObject": {"kind": "Pod", "namespace": "load", "name": "app"}},
}
"""The API server has a cache for the first. A watch of the second reaches the store."""
LEADERSHIP = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"
PAUSE_SECONDS = 0.01
AFTER_SECONDS = 15  # the duration of the controller's lease


class Load:
    """Creates objects of one resource, and watches them in one request that is never repeated."""

    def __init__(self, api: ApiServer, resource: str) -> None:
        self._api, self._resource = api, resource
        self._path = f"/api/v1/namespaces/load/{resource}"
        self._acknowledged: dict[int, float] = {}  # the time of each revision
        self._seen: list[int] = []
        self._done = Event()
        start = revision_of(get(api, self._path))
        self._watcher = Thread(target=self._watch, args=[start], daemon=True)
        self._writer = Thread(target=self._write, daemon=True)
        self._watcher.start()
        self._writer.start()

    def _write(self) -> None:
        with closing(self._api.connect()) as http:
            for number in count():
                body = {"metadata": {"name": f"object-{number}"}, **OBJECTS[self._resource]}
                if created := send(http, "POST", self._path, body):
                    self._acknowledged[revision_of(created)] = time.monotonic()
                if self._done.wait(PAUSE_SECONDS) and created:
                    return

    def _watch(self, start: int) -> None:
        with closing(self._api.connect()) as http, suppress(OSError, HTTPException):
            http.request("GET", f"{self._path}?watch=1&resourceVersion={start}", headers=HEADERS)
            for event in map(json.loads, http.getresponse()):
                if event["type"] == "ERROR":
                    print(event, file=sys.stderr)
                    return
                self._seen.append(revision_of(event["object"]))

    def finish(self) -> list[bool]:
        """Prints its rows, and returns which of them are within their limits."""
        self._done.set()
        wait_until(lambda: not self._writer.is_alive(), "a last write")
        stored = {revision_of(item) for item in get(self._api, self._path)["items"]}
        wait_until(lambda: max(stored) in self._seen or not self._watcher.is_alive())
        gaps = (later - earlier for earlier, later in pairwise(self._acknowledged.values()))
        name, seen = self._resource, set(self._seen)
        return [
            row(f"{name}: created", len(self._acknowledged)),
            row(f"{name}: longest gap, s", max(gaps)),
            row(f"{name}: lost", len(self._acknowledged.keys() - stored), 0),
            row(f"{name}: missed by the watch", len(stored - seen), 0),
            row(f"{name}: repeated by the watch", len(self._seen) - len(seen), 0),
        ]


def get(api: ApiServer, path: str) -> dict:
    with closing(api.connect()) as http:
        return wait_until(lambda: send(http, "GET", path), path, pause=0.5)


def controller_manager(api: ApiServer) -> Server:
    flags = f"--kubeconfig={api.kubeconfig}", "--secure-port=0", "--controllers=serviceaccount"
    words = [str(program("kube-controller-manager")), *flags]
    return Server(words, lambda line: "successfully acquired lease" in line.lower())


def main(argv: Sequence[str] | None = None) -> int:
    """Prints a table in Markdown. Returns 1 if a figure misses its limit."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--etcd", choices=RELEASES, default="3.6")
    args = parser.parse_args(argv)
    with TemporaryDirectory() as folder, ExitStack() as stack:
        site, operator = stack.enter_context(running_etcd(Path(folder), args.etcd))
        flags = tls_storage_flags(site.endpoints, site.credentials)
        api = ApiServer(Path(folder), flags, "127.0.0.1")
        stack.callback(api.kill)
        api.start()
        wait_until(api.is_ready, "the API server is ready", pause=1)
        api.new_namespace("load")
        controller = stack.enter_context(controller_manager(api))
        before = get(api, LEADERSHIP)["spec"]
        loads = [Load(api, resource) for resource in OBJECTS]

        operator.rehearse()
        operator.finish()
        operator.clean_up()
        time.sleep(AFTER_SECONDS)

        after = get(api, LEADERSHIP)["spec"]
        leads = controller.running() and after["acquireTime"] == before["acquireTime"]
        print("| measure | result | at most |\n|---|---|---|")
        passed = [row("leaderships lost", int(not leads), 0)]
        for load in loads:
            passed += load.finish()
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())

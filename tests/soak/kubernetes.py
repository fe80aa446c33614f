"""Runs a real API server on the soak's cluster, and uses it."""

import json
import random
import time
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from typing import Any

from tests.deploy.kubernetes import ApiServer, tls_storage_flags
from tests.soak.evidence import Evidence
from tests.soak.members import Members
from tests.soak.users import User
from tests.support.checkers.linear import OK, OPEN, blank

NAMESPACE = "/api/v1/namespaces/soak"
PREFIXES = {resource: f"/registry/{resource}/soak/" for resource in ("configmaps", "events")}
"""The API server has a cache for the first. Lists and watches of the second reach the store."""
HEADERS = {"Authorization": "Bearer admin-token", "Content-Type": "application/json"}
COMPACTION_SECONDS, EVENT_SECONDS = 60, 20
OBJECTS, PAGE = 60, 25


class Api(ApiServer):
    """An API server that logs in to the store with a certificate."""

    def __init__(self, evidence: Evidence, members: Members) -> None:
        flags = [
            *tls_storage_flags(",".join(members.urls["grpc"]), members.certificate("kubernetes")),
            f"--etcd-compaction-interval={COMPACTION_SECONDS}s",
            f"--event-ttl={EVENT_SECONDS}s",
        ]
        super().__init__(evidence.folder / "keys", flags, "127.0.0.1")
        # Without RBAC, the start needs few writes. It exits if they take more than 30 s.
        self.argv.remove("--authorization-mode=RBAC")


def send(http: HTTPSConnection, method: str, path: str, body: object = None) -> Any:
    """Returns the response's object, or None after a failure that an outage can explain."""
    try:
        http.request(
            method,
            f"{path}{'&' if '?' in path else '?'}timeout=5s",
            body and json.dumps(body),
            HEADERS,
        )
        response = http.getresponse()
        data = response.read()
    except OSError, HTTPException:
        http.close()
        return None
    assert response.status not in (
        HTTPStatus.BAD_REQUEST,
        HTTPStatus.UNAUTHORIZED,
        HTTPStatus.UNPROCESSABLE_ENTITY,
    ), data
    return json.loads(data) if response.status < 300 else None


def revision_of(item: Any) -> int:
    return int(item["metadata"]["resourceVersion"])


class Controller(User):
    """Creates, updates, deletes and lists config maps, and creates events that expire."""

    def __init__(self, evidence: Evidence, api: Api, seed: int) -> None:
        super().__init__("kubernetes", evidence)
        self.http, self.rng = api.connect(), random.Random(seed)
        self.known: dict[str, int] = {}  # the revision of each config map
        self.count = 0

    def has_namespace(self) -> bool:
        send(self.http, "POST", "/api/v1/namespaces", {"metadata": {"name": "soak"}})
        return bool(send(self.http, "GET", NAMESPACE))

    def step(self) -> bool:
        self.count += 1
        tag, name = f"tag-{self.count}", f"object-{self.count}"
        action = self.rng.choices(("list", "event", "replace", "update"), (1, 4, 5, 10))[0]
        if action == "list":
            self.read_all(self.rng.choice([*PREFIXES]))
            return False
        if action == "event":
            return self.write(
                "POST",
                "events",
                name,
                tag,
                {
                    "metadata": {"name": name},
                    "message": tag,
                    "involvedObject": {"kind": "Pod", "namespace": "soak", "name": "app"},
                },
            )
        data = {"tag": tag, "padding": "x" * int(2 ** self.rng.uniform(6, 16))}
        if not self.known or (action == "replace" and len(self.known) < OBJECTS):
            return self.write(
                "POST", "configmaps", name, tag, {"metadata": {"name": name}, "data": data}
            )
        name = self.rng.choice([*self.known])
        revision = self.known.pop(name)  # after a failure, the next list finds it again
        if action == "replace":
            return self.write("DELETE", "configmaps", name, "", None)
        return self.write(
            "PUT",
            "configmaps",
            name,
            tag,
            {"metadata": {"name": name, "resourceVersion": str(revision)}, "data": data},
        )

    def write(self, method: str, resource: str, name: str, tag: str, body: object) -> bool:
        line = blank("put" if body else "delete", -1, PREFIXES[resource] + name) | {
            "user": self.name,
            "value": tag,
            "call": time.monotonic_ns(),
            "result": OPEN,
        }
        path = f"{NAMESPACE}/{resource}" + ("" if method == "POST" else f"/{name}")
        if answer := send(self.http, method, path, body):
            # The response to a delete has no revision.
            line |= {"result": OK, "return": time.monotonic_ns()} | (
                {"revision": revision_of(answer)} if body else {"deleted": 1}
            )
            if body and resource == "configmaps":
                self.known[name] = line["revision"]
        self.evidence.add("operations", line)
        return bool(answer)

    def read_all(self, resource: str) -> None:
        call, found, more = time.monotonic_ns(), {}, ""
        path = f"{NAMESPACE}/{resource}?limit={PAGE}&continue="
        while page := send(self.http, "GET", path + more):
            found |= {item["metadata"]["name"]: revision_of(item) for item in page["items"]}
            if not (more := page["metadata"].get("continue")):
                self.evidence.add(
                    "operations",
                    blank("get", -1, PREFIXES[resource])
                    | {
                        "user": self.name,
                        "call": call,
                        "return": time.monotonic_ns(),
                        "result": OK,
                        "revision": revision_of(page),
                        "listed": found,
                    },
                )
                if resource == "configmaps":
                    self.known = found
                return


class Informer(User):
    """Watches a resource. It resumes after `revision`, or lists again if that is refused."""

    def __init__(self, evidence: Evidence, api: Api, resource: str) -> None:
        super().__init__(f"informer of {resource}", evidence)
        self.api, self.prefix, self.path = api, PREFIXES[resource], f"{NAMESPACE}/{resource}"
        self.revision = 0

    def step(self) -> bool:
        with closing(self.api.connect()) as http, suppress(OSError, HTTPException):
            if not self.revision:
                if page := send(http, "GET", f"{self.path}?limit=1"):
                    self.record("LIST", page)
                return False
            http.request(
                "GET", f"{self.path}?watch=1&resourceVersion={self.revision}", headers=HEADERS
            )
            response = http.getresponse()
            while response.status == 200 and (text := response.readline()).endswith(b"\n"):
                event = json.loads(text)
                if event["type"] != "ERROR":
                    self.record(event["type"], event["object"])
                    self.successes += 1
                elif event["object"]["code"] == HTTPStatus.GONE:
                    self.revision = 0
        return False

    def record(self, kind: str, item: Any) -> None:
        self.evidence.add(
            "watched",
            {
                "prefix": self.prefix,
                "type": kind,
                "revision": revision_of(item),
                "key": self.prefix + item["metadata"].get("name", ""),
            },
        )
        self.revision = revision_of(item)

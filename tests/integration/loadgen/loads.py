"""Runs a verified load, for the tests in this folder."""

from typing import Any

import pytest

from kvnode import Client
from kvnode.loadgen.measurement import Observer
from kvnode.loadgen.prefix_sandbox import PARENT_PREFIX, PrefixSandbox
from kvnode.loadgen.results import Measurement
from kvnode.loadgen.target import Target
from kvnode.loadgen.workload import Workload
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node

ETCD = pytest.param("etcd", marks=pytest.mark.slow)


def url(server: Node | Etcd, way: str = "grpc") -> str:
    return server.endpoint if way == "native" else f"http://{server.address}"


def needs_etcd(way: str) -> bool:
    if way == "etcd" and find("etcd") is None:
        pytest.skip(why_missing())
    return way == "etcd"


def limited_user(server: Node | Etcd, root: Client) -> Target:
    """Returns a target whose user may not list the leases."""
    root.put("secret", "", lease=root.grant(600).id)
    for name in ("root", "bob"):
        root.user_add(name, "pw")
        root.role_add(name)
        root.user_grant_role(name, name)
    root.role_grant_permission("bob", "READWRITE", PARENT_PREFIX, prefix=True)
    root.auth_enable()
    return Target("test", [url(server)], 60, user="bob", password="pw")


def load(
    urls: str, workload: Workload, observer: Observer | None = None, **more: Any
) -> Measurement:
    with PrefixSandbox(
        Target("test", urls.split(","), 60), observer, verify=True, **more
    ) as sandbox:
        return sandbox.run(workload)


def errors(measurement: Measurement) -> set[str]:
    return {text for figures in measurement.operations.values() for text in figures.errors}.union(
        measurement.findings
    )

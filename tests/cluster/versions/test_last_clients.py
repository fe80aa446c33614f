"""The Python, Go and JavaScript clients of the previous version, against nodes of this one.

That Go client has no CURVE. test_last_release.py has the previous version's nodes and commands.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.versions.builds import Build, build_previous
from tests.ecosystem import programs
from tests.ecosystem.bindings import assert_conforms, run_javascript_tests
from tests.ecosystem.suite import need
from tests.support.servers.curve_keys import CurveKeys
from tests.support.servers.node import Node

pytestmark = pytest.mark.slow(seconds=280)  # the first test builds the previous version

QUEUED_RENEWALS = "leases/puts-wait-for-credit", "leases/puts-wait-for-window"
"""The previous Go and JavaScript clients send their keep-alives after the waiting writes."""

USE_CURVE = """
import sys
import kvnode

version, endpoint, key_file, server_key = sys.argv[1:]
assert kvnode.__version__ == version
credentials = kvnode.Credentials(curve_key=key_file, curve_server_key=server_key)
with kvnode.Client(endpoint, credentials=credentials, timeout=60) as client:
    values = {b"k/%03d" % number: bytes([number]) * 10_000 for number in range(200)}
    client.put_batch(values)
    assert {kv.key: kv.value for kv in client.range("k/", prefix=True).kvs} == values

    lease = client.grant(600).id
    revision = client.put("leased", "v", lease=lease).header.revision
    assert client.keep_alive(lease).ttl == 600
    client.revoke(lease)
    with client.watch("leased", start_revision=revision) as events:
        assert [next(events).kv.value, next(events).kv.value] == [b"v", b""]
"""


@pytest.fixture(scope="module")
def old() -> Build:
    return build_previous()


@pytest.fixture(scope="module")
def javascript(old: Build) -> Path:
    """The previous version's package, with the dependencies that it pins."""
    package = old.folder / "bindings" / "javascript"
    npm = need(programs.tool, "npm")
    need(programs.fetch, [npm, "ci", "--no-audit", "--no-fund", "--ignore-scripts"], package)
    programs.build(["node", "tools/build_schemas.js"], package)
    return package


@pytest.fixture
def keys(tmp_path: Path) -> CurveKeys:
    return CurveKeys(tmp_path)


@pytest.fixture
def curve_node(tmp_path: Path, keys: CurveKeys) -> Iterator[Node]:
    with Node(tmp_path / "data", "--gateways=4", *keys.flags) as node:
        yield node


def test_python_conforms(old: Build) -> None:
    variables = (f"{name}={value}" for name, value in old.env.items())
    adapter = old.folder / "examples" / "conformance_adapter.py"
    assert_conforms("env", *variables, old.cli[0], adapter)


def test_javascript_conforms(javascript: Path) -> None:
    assert_conforms("node", javascript / "tools" / "adapter.js", without=QUEUED_RENEWALS)


def test_go_conforms(old: Build, tmp_path: Path) -> None:
    bindings = old.folder / "bindings"
    adapter = need(programs.go_binding, "./internal/adapter", tmp_path, bindings)
    assert_conforms(adapter, without=QUEUED_RENEWALS)


def test_python_with_curve(old: Build, curve_node: Node, keys: CurveKeys) -> None:
    key_file, server_key = keys.credentials.curve_key, keys.credentials.curve_server_key
    arguments = old.version, curve_node.endpoint, key_file, server_key
    programs.build([old.cli[0], "-c", USE_CURVE, *arguments], old.folder)


def test_javascript_with_curve(javascript: Path, curve_node: Node, keys: CurveKeys) -> None:
    run_javascript_tests(javascript, curve_node.endpoint, keys)

"""Tests Python's etcd3, aetcd and etcd3gw with our own cases, and the first two with theirs.

They take only one endpoint. In a cluster, that is a follower.
"""

import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.ecosystem import programs
from tests.ecosystem.suite import Result, add_result, need, run
from tests.ecosystem.targets import TARGETS, Target, serve
from tests.support.servers.etcd import VERSION, find, why_missing

OWN_SECONDS_MAX = 280
VERSIONS = {"etcd3": "0.12.0", "aetcd": "1.0.0", "etcd3gw": "2.8.0"}
CASES_MIN = {"etcd3": 17, "aetcd": 16, "etcd3gw": 10}
# Upstream tests that cannot pass with a single member, no users and etcdctl 3.7.
LEFT_OUT = {
    "etcd3": {
        "test_get_key_serializable": "stops two of three members",
        "test_get_prefix_serializable": "stops two of three members",
        "test_member_list": "counts three members",
        "test_snapshot": "etcdctl 3.7 has no `snapshot status`",
        "test_user_pwd_auth": "its own import fails with Python 3",
    },
    "aetcd": {"test_snapshot": "etcdctl 3.7 has no `snapshot status`"},
}


@pytest.mark.parametrize("client", sorted(VERSIONS))
def test_cases(server: Target, client: str) -> None:
    interpreter = need(programs.python, client)
    script = programs.HERE / "python" / f"{client}_suite.py"
    run(
        f"python {client} {VERSIONS[client]}",
        server.name,
        [interpreter, script, "127.0.0.1", server.port, len(server.members)],
        cases_min=CASES_MIN[client],
        env={"PYTHONPATH": str(script.parent)},
    )


def _own_tests(client: str, server: str, interpreter: Path, source: Path, path: str) -> Result:
    """Runs a client's own tests on a fresh server, because they delete every key they find."""
    begun = time.monotonic()
    with tempfile.TemporaryDirectory() as name:
        report = Path(name) / "report.xml"
        with serve(server, Path(name)) as target:
            endpoint = f"127.0.0.1:{target.port}"
            done = subprocess.run(
                [
                    interpreter,
                    "-m",
                    "pytest",
                    "-q",
                    "-p",
                    "endpoint_plugin",
                    "-p",
                    "no:warnings",
                    "-p",
                    "no:cacheprovider",
                    "-o",
                    "addopts=",
                    f"--junitxml={report}",
                    "-k",
                    " and ".join(f"not {test}" for test in LEFT_OUT[client]),
                    "tests",
                ],
                cwd=source,
                capture_output=True,
                text=True,
                timeout=OWN_SECONDS_MAX,
                env=os.environ
                | {
                    "TEST_ENDPOINT": endpoint,
                    "PYTHON_ETCD_HTTP_URL": f"http://{endpoint}",
                    "TEST_ETCD_HTTP_URL": f"http://{endpoint}",
                    "TEST_ETCD_VERSION": f"v{VERSION}",
                    "PYTHONPATH": str(programs.HERE / "python"),
                    "PATH": path,
                    "PYTHONDONTWRITEBYTECODE": "1",
                },
            )
        assert report.is_file(), done.stdout[-4000:] + done.stderr[-2000:]
        result = Result(f"python {client}'s own tests", server, seconds=time.monotonic() - begun)
        for case in ElementTree.parse(report).iter("testcase"):
            name, problem = case.get("name", "?"), case.find("failure")
            problem = case.find("error") if problem is None else problem
            if problem is not None:
                result.failed.append(f"{name}: {(problem.text or '')[-1500:]}")
            elif case.find("skipped") is not None:
                result.skipped.append(name)
            else:
                result.ok += 1
    return result


@pytest.fixture(scope="module")
def own(request: pytest.FixtureRequest) -> Iterator[dict[tuple[str, str], Future[Result]]]:
    """Runs the upstream suites four at a time, since they mostly wait."""
    etcdctl = find("etcdctl")
    if etcdctl is None or find("etcd") is None:
        pytest.skip(why_missing())
    path = f"{etcdctl.parent}{os.pathsep}{os.environ['PATH']}"
    chosen = [
        (item.callspec.params["client"], item.callspec.params["kind"])
        for item in request.session.items
        if isinstance(item, pytest.Function) and item.function is test_own_tests
    ]

    def start(client: str, server: str) -> Result:
        interpreter = programs.python(client)
        source = programs.python_source(client, VERSIONS[client], interpreter)
        return _own_tests(client, server, interpreter, source, path)

    with ThreadPoolExecutor(4) as pool:
        yield {pair: pool.submit(start, *pair) for pair in chosen}


@pytest.mark.parametrize("kind", TARGETS)
@pytest.mark.parametrize("client", sorted(LEFT_OUT))
def test_own_tests(client: str, kind: str, own: dict[tuple[str, str], Future[Result]]) -> None:
    try:
        result = own[client, kind].result()
    except programs.Missing as reason:
        pytest.skip(str(reason))
    add_result(result)
    assert not result.failed, f"{result.line()}\n" + "\n".join(result.failed)
    assert result.ok > 60

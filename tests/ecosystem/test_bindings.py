"""The Python client and the packages in bindings/: conformance, and their examples."""

import json
import os
import re
import signal
import sys
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.base.codes import RETRYABLE, Code
from kvnode.base.connections.ports import DEFAULT_ENDPOINT
from tests.ecosystem import programs
from tests.ecosystem.bindings import assert_conforms, run_javascript_tests
from tests.ecosystem.readme_service import COMMAND_VARIABLE, LINK_LOCAL_ENDPOINT, assert_serves
from tests.ecosystem.suite import need
from tests.support.faults.netns import inside, missing
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.curve_keys import CurveKeys
from tests.support.servers.node import ROOT, Node
from tests.support.servers.process import Server


@pytest.fixture
def javascript(tmp_path: Path) -> Path:
    return Path(str(need(programs.javascript_binding, tmp_path)))


@pytest.mark.clients(seconds=240)
def test_python_conforms() -> None:
    assert_conforms(sys.executable, ROOT / "examples" / "conformance_adapter.py")


@pytest.mark.clients(seconds=240)
def test_javascript_conforms(javascript: Path) -> None:
    assert_conforms("node", javascript / "tools" / "adapter.js")


@pytest.mark.clients(seconds=240)
def test_go_conforms(tmp_path: Path) -> None:
    assert_conforms(need(programs.go_binding, "./internal/adapter", tmp_path))


@pytest.mark.clients(seconds=150)
@pytest.mark.parametrize("encrypts", [False, True], ids=["plain", "curve"])
def test_go_tests(tmp_path: Path, encrypts: bool) -> None:
    need(programs.go_binding, "./internal/adapter", tmp_path)
    keys = CurveKeys(tmp_path)
    with Node(tmp_path / "data", *(keys.flags if encrypts else [])) as node:
        curve = json.dumps(keys.for_go() if encrypts else None)
        server = {"KVNODE_TEST_ENDPOINT": node.endpoint, "KVNODE_TEST_CURVE": curve}
        programs.build(
            [programs.tool("go", "/usr/local/go/bin"), "test", "-count=1", "./..."],
            programs.BINDINGS / "go",
            {**programs.ENV, **server, "CGO_ENABLED": "0"},
        )


def test_javascript_tests_with_curve(tmp_path: Path, javascript: Path) -> None:
    keys = CurveKeys(tmp_path)
    with Node(tmp_path / "data", *keys.flags) as node:
        run_javascript_tests(javascript, node.endpoint, keys)


def test_javascript_names_every_code() -> None:
    source = (programs.BINDINGS / "javascript" / "src" / "errors.js").read_text()
    named = dict(re.findall(r"([A-Z_]+): (\d+),", source))
    assert named == {code.name: str(code.value) for code in Code if code}


def test_javascript_retries_every_retryable_code() -> None:
    """`kvnode conformance` demands that of every binding, but takes minutes to run."""
    source = (programs.BINDINGS / "javascript" / "src" / "errors.js").read_text()
    assert {code.name for code in RETRYABLE} <= set(re.findall(r"Code\.([A-Z_]+)", source))


def example(page: Path, language: str, endpoint: str) -> str:
    block = page.read_text().partition(f"```{language}\n")[2].partition("```")[0]
    return block.replace(DEFAULT_ENDPOINT, endpoint)


def test_javascript_types(javascript: Path) -> None:
    service = example(javascript / "README.md", "js", DEFAULT_ENDPOINT)
    (javascript / "types" / "service.ts").write_text(service)
    programs.build(["node", "node_modules/typescript/bin/tsc"], javascript)


def test_the_example_of_the_installation_guide(tmp_path: Path, javascript: Path) -> None:
    """Follows the example's first line, in a folder where nothing is installed or built."""
    (javascript / "node_modules").unlink()
    (javascript / "src" / "schemas.json").unlink()
    with Node(tmp_path / "data") as node, Client(node.endpoint, timeout=60) as client:
        program = example(ROOT / "docs/guides/install.md", "js", node.endpoint)
        steps = re.match(r"// Save as (\S+), and run there: (.+)", program)
        assert steps
        (tmp_path / steps[1]).write_text(program)
        programs.build(["sh", "-c", steps[2]], (tmp_path / steps[1]).parent)
        assert client.get("shop/currency").value == b"EUR"


def test_javascript_readme(tmp_path: Path, javascript: Path) -> None:
    with Node(tmp_path / "data") as node:
        service = javascript / "service.js"
        service.write_text(example(javascript / "README.md", "js", node.endpoint))
        assert_serves(node, "node", str(service))


def test_go_readme(tmp_path: Path) -> None:
    with Node(tmp_path / "data") as node:
        source = tmp_path / "main.go"
        source.write_text(example(programs.BINDINGS / "go" / "README.md", "go", node.endpoint))
        assert_serves(node, str(need(programs.go_binding, str(source), tmp_path)))


@pytest.mark.clients(seconds=150)
@pytest.mark.parametrize("language", ["js", "go"])
def test_a_link_local_endpoint(
    language: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if reason := missing():
        pytest.skip(reason)
    if language == "js":
        package = Path(str(need(programs.javascript_binding, tmp_path)))
        source = package / "service.js"
        source.write_text(example(package / "README.md", "js", LINK_LOCAL_ENDPOINT))
        command = ["node", str(source)]
    else:
        source = tmp_path / "main.go"
        source.write_text(example(programs.BINDINGS / "go/README.md", "go", LINK_LOCAL_ENDPOINT))
        command = [str(need(programs.go_binding, str(source), tmp_path))]
    monkeypatch.setenv(COMMAND_VARIABLE, json.dumps(command))
    inside(Path(__file__).with_name("in_ipv6.py"), "test_the_example", 120)


def wait_for_progress(program: Server) -> None:
    """Waits until the program has written 1000 more numbers."""
    program.wait_line(f"{int(program.tail[-1].split()[0]) + 1000} numbers")


def test_nothing_is_lost_or_repeated(tmp_path: Path, javascript: Path) -> None:
    demonstration = javascript / "demonstration.js"
    with serving(Cluster(tmp_path / "cluster")) as cluster:
        endpoints = [node.endpoint for node in cluster.nodes]
        program = Server(["node", str(demonstration), *endpoints], lambda line: "numbers" in line)
        program.start()
        try:
            for node in cluster.nodes:  # One of them has the client's connection.
                node.kill()
                wait_for_progress(program)
                node.start()
            for node in cluster.nodes:
                pids = node.pids()
                for pid in pids:
                    os.kill(pid, signal.SIGSTOP)
                wait_for_progress(program)
                for pid in pids:
                    os.kill(pid, signal.SIGCONT)
            os.kill(program.pid, signal.SIGINT)
            status = program.wait_end()
        finally:
            program.kill()
        assert status == 0, "\n".join(program.tail)
        print("\n" + "\n".join(program.tail))

"""Runs the Python examples of the client's guides and the README against etcd and kvnode.

The examples run in order and must print the documented output.
"""

import re
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node

EXAMPLE = re.compile(r"^```python\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?", re.S | re.M)


@pytest.mark.parametrize("server", [Etcd, Node])
def test_examples_print_the_documented_output(
    server: type[Etcd | Node], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    if server is Etcd and find("etcd") is None:
        pytest.skip(why_missing())
    examples = EXAMPLE.findall((ROOT / "docs/guides/use-python.md").read_text())
    assert len(examples) > 12
    for page in "docs/guides/service-discovery.md", "README.md":
        examples += EXAMPLE.findall((ROOT / page).read_text())
    session = {"__name__": "__main__"}
    with server(tmp_path / "data") as running:
        for code, printed in examples:
            if isinstance(running, Node):
                code = code.replace("tcp://127.0.0.1:2382", running.endpoint)
            elif "This needs kvnode" in code or "tcp://" in code:
                continue
            exec(code.replace("127.0.0.1:2379", running.address), session)
            assert capsys.readouterr().out == printed, code

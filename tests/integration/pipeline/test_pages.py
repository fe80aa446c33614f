"""Runs the examples of the README and the guides to configuration, each on an empty node."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kvnode import Client
from tests.support.checkers.pages import CONSOLE, PYTHON, check_console
from tests.support.servers.node import ROOT, Node

TEMPLATE = re.compile(r"as `(\S+)`:\n\n```jinja\n(.*?)^```", re.S | re.M)
GUIDES = (
    ("publish-files", ""),
    ("publish-from-ci", ""),
    ("undo-a-change", ""),
    ("batch-ingestion", "Import a CSV file or another table"),
    ("batch-ingestion", "Import a data frame or a query"),
    ("batch-ingestion", "Import a partitioned table from Spark or Hive"),
    ("batch-ingestion", "Write without a plan"),
    ("batch-ingestion", "Show the progress"),
    ("batch-ingestion", "Import data on a schedule"),
    ("batch-ingestion", "Publish from Python"),
    ("batch-ingestion", "Migrate from Consul"),
    ("configure-applications", "Read typed settings from a JSON file"),
    ("configure-applications", "Render a configuration file from a template"),
    ("configure-applications", "Pass keys as environment variables"),
)


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize(
    ("page", "section"),
    [*((f"docs/guides/{name}.md", section) for name, section in GUIDES), ("README.md", "")],
)
def test_examples_print_the_documented_output(page: str, section: str, tmp_path: Path) -> None:
    check_examples(page, section, tmp_path)


@pytest.mark.slow(seconds=5)
def test_the_way_back_keeps_every_digit(tmp_path: Path) -> None:
    text = (ROOT / "docs/guides/batch-ingestion.md").read_text()
    code, _ = PYTHON.findall(text.partition("### Get a table back")[2])[0]
    types = "decimal128(38, 2), 'n': pa.int64(), 'day': pa.date32(), 'sold': pa.bool_()"
    code = code.replace("decimal128(12, 2)", types)
    price, number = "12345678901234567890.10", 2**53 + 1
    rows = {
        "/prices/1": f'{{"sku":"007","price":{price},"n":{number}}}',
        "/prices/2": '{"sku":"NA","day":"2027-01-05","sold":true}',
    }
    with Node(tmp_path / "data") as node, Client(node.endpoint, timeout=60) as client:
        client.put_batch(rows)
        command = [sys.executable, "-c", code.replace("127.0.0.1:2379", node.address)]
        printed = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=120)
    assert printed.splitlines()[1:] == [f",007,{price},{number},,", ",NA,,,2027-01-05,True"]


def check_examples(page: str, section: str, tmp_path: Path) -> None:
    text = (ROOT / page).read_text()
    if section:
        text = text.partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    blocks = CONSOLE.findall(text)
    assert blocks or PYTHON.search(text)
    for name, template in TEMPLATE.findall(text):
        (tmp_path / name).write_text(template)
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    with Node(tmp_path / "data") as node:
        variables = {
            "KVNODE_ENDPOINTS": node.address,
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }

        def run(*words: str) -> subprocess.CompletedProcess[str]:
            return subprocess.run(
                words,
                cwd=tmp_path,
                env=os.environ | variables,
                text=True,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                timeout=120,
            )

        check_console(blocks, run)
        for command in re.findall(r"^`?(kvnode bench [^`\n]*)", text, re.MULTILINE):
            done = run("bash", "-c", command)
            assert done.returncode == 0 and "throughput" in done.stdout, done.stdout
        for code, printed in PYTHON.findall(text):
            code = code.replace("127.0.0.1:2379", node.address)
            code = code.replace("tcp://127.0.0.1:2382", node.endpoint)
            assert run(sys.executable, "-c", code).stdout == printed

"""In Python, an error names arguments instead of flags."""

import ast
import pickle
import re
import shlex
from pathlib import Path

import pytest

from kvnode import pipeline
from kvnode.base.errors import command_line_text


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("use --max-deletes 3, or --allow-empty", "use max_deletes=3, or allow_empty_source=True"),
        ("--keep-names needs --format env", "keep_names=True needs format='env'"),
        ("such as --documents 1", "such as Files(documents=[1])"),
        ("add --ignore /x=1/a.zst", "add Files(ignore='/x=1/a.zst')"),
        ("--key-template " + shlex.quote("{it's}"), 'Files(key_template="{it\'s}")'),
        ("`kvnode diff --save F` /a/--prune", "`kvnode diff --save F` /a/--prune"),
    ],
)
def test_both_messages(text: str, expected: str) -> None:
    for error in pipeline.PipelineError(text), pipeline.PartialWriteError(text, None):
        copy = pickle.loads(pickle.dumps(error))  # noqa: S301
        assert (str(copy), command_line_text(copy)) == (expected, text)


def test_each_flag_in_a_message_has_an_argument() -> None:
    flags = set()
    for path in Path(pipeline.__file__).parent.rglob("*.py"):
        nodes = [*ast.walk(ast.parse(path.read_text()))]
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.Constant) and node not in docstrings:
                message = re.sub("`.*?`", "", str(pipeline.PipelineError(node.value)))
                flags.update(re.findall(r"--[a-z][a-z-]+", message))
    assert flags == {"--max-request-bytes", "--limit"}  # of the node, and of etcdctl

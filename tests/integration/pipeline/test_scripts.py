"""Runs the cases in testdata/. `scripts` explains their form."""

import os
import re
from pathlib import Path

import pytest

from tests.integration.pipeline.scripts import CASES, COMMAND, Script
from tests.integration.pipeline.store import StoreUnderTest, on_one_store


@on_one_store
@pytest.mark.parametrize(("path", "case"), CASES)
def test_case(store: StoreUnderTest, path: Path, case: str) -> None:
    script = Script(store)

    def with_output(command: re.Match[str]) -> str:
        line, quoted = command.groups()
        output = script.play(line, quoted)
        return f"$ {line}\n{quoted}" + "".join(f"    {text}\n" for text in output if text)

    actual = COMMAND.sub(with_output, case)
    if os.environ.get("KVNODE_REWRITE"):
        path.write_text(path.read_text().replace(case, actual))
    else:
        assert actual == case

"""Checks the Python examples with pyright, whose errors VS Code shows to whoever copies one."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from tests.support.paths import ROOT
from tests.support.plugins.skips import need_programs

GUARDS = """
import kvnode

async def write(client: kvnode.AsyncClient, lock: kvnode.AsyncLock | kvnode.AsyncLeadership):
    await client.put("a", "1", guard=lock)
    await client.put("a", "1", guard="the lock's name")
"""
"""Its last line is wrong. Without that error, pyright has not found kvnode's types."""
MAPPINGS = """
import kvnode

def read(mirror: kvnode.Mirror | kvnode.AsyncMirror) -> list[bytes]:
    copy = mirror.copy()
    print(copy["a"], copy.get("a"), copy.pop("a"), mirror["a"], mirror.get("a"), "a" in mirror)
    return sorted(copy) + sorted(mirror) + sorted(copy.keys())
"""


def program_of(page: Path) -> str:
    """Returns the Python blocks of a page as one program, with the page's line numbers."""
    program = ""
    for block in MarkdownIt().parse(page.read_text()):
        if block.info == "python":
            program += "\n" * (block.map[0] + 1 - program.count("\n")) + block.content
    return program


@pytest.mark.slow(seconds=30)
def test_the_examples_pass_pyright(tmp_path: Path) -> None:
    need_programs("node")  # otherwise pyright would download it
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    for page in ROOT / "README.md", *ROOT.glob("docs/*.md"), *ROOT.glob("docs/*/*.md"):
        # The pages on internals show fragments of kvnode's own code.
        if page.parent.name != "internals" and (program := program_of(page)):
            (tmp_path / f"{'_'.join(page.relative_to(ROOT).parts)}.py").write_text(program)
    assert "guard=lock" in (tmp_path / "README.md.py").read_text()
    (tmp_path / "guards.py").write_text(GUARDS)
    (tmp_path / "mappings.py").write_text(MAPPINGS)
    done = subprocess.run(
        [sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", sys.executable, "."],
        cwd=tmp_path,
        stdout=subprocess.PIPE,
    )
    problems = {
        f"{Path(found['file']).name}:{found['range']['start']['line'] + 1}": found["message"]
        for found in json.loads(done.stdout)["generalDiagnostics"]
    }
    assert '"guard"' in problems.pop("guards.py:6")
    assert not problems, "\n".join(map(": ".join, problems.items()))

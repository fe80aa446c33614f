"""Plays the importer's cases: files and a command go in, and keys or an error come out.

In testdata/, a line `=== TITLE` begins a case, with an empty folder and an empty store. A line with
`$ ` is a command of kvnode, or a method of `Script`. The lines with `> ` after it are its input,
and the indented ones its output. KVNODE_REWRITE=1 regenerates those; review the diff afterwards.

In every case, a command that fails must write nothing, and a successful import must not warn.
"""

import io
import os
import re
import shlex
from pathlib import Path
from unittest.mock import patch

import pytest

from kvnode.cli.main import run
from tests.integration.pipeline.store import StoreUnderTest
from tests.support.files.pipeline_sources import write_files

SCRIPTS = sorted((Path(__file__).parent / "testdata").glob("*.txt"))
CASES = [
    pytest.param(path, case, id=f"{path.stem}: {title}")
    for path in SCRIPTS
    for case, title in re.findall(r"(?ms)^(=== (.*?)\n.*?)(?=^=== |\Z)", path.read_text())
]
COMMAND = re.compile(r"(?m)^\$ (.*)\n((?:>.*\n)*)(?:    .*\n)*")
NOISE = re.compile(
    r"""(?mx) ;\ (compared\ at\ )?revision\ \d+$ | (?<=at\ revision\ )\d+ | \ \ \(last\ changed.*
    | ^To\ undo:.*\n | ^!\ overwrites\ .*\n | ^Error:\ the\ source\ is\ not\ valid,.*\n"""
)


class Script:
    def __init__(self, store: StoreUnderTest) -> None:
        self.store = store
        self.cluster_id = f"{store.client.store_identity().cluster_id:x}"
        self.printed = ""
        self.status = 0

    def play(self, line: str, quoted: str) -> list[str]:
        """In a line, {url} is the store's address, {cluster} its ID, and {last} its revision."""
        line = line.replace("{url}", self.store.url).replace("{last}", str(self.store.revision))
        given = re.sub(r"(?m)^> ?", "", quoted)
        line, given = (text.replace("{cluster}", self.cluster_id) for text in (line, given))
        name, *words = shlex.split(line)
        if name == "write":
            self.write(words, given)
        elif name in ("mkdir", "remove", "given", "lease", "follow"):
            getattr(self, name)(*words)
        else:
            return self.kvnode([name, *words], given)
        return []

    def write(self, words: list[str], given: str) -> None:
        """Writes the input to a file, or `PATH=TEXT` to each of several."""
        for word in words:
            path, _, text = word.partition("=") if not given else (word, "", given)
            write_files(".", {path: text})

    def mkdir(self, path: str) -> None:
        os.makedirs(path)

    def remove(self, path: str) -> None:
        os.remove(path)

    def given(self, *pairs: str) -> None:
        """Puts each `KEY=VALUE`, as someone else would."""
        self.store.put(dict(pair.split("=", 1) for pair in pairs))

    def lease(self, key: str) -> None:
        self.store.client.put(key, "leased", lease=self.store.client.grant(600).id)

    def follow(self) -> None:
        """Adds the line that the last error has advised."""
        [(line, path)] = re.findall(r"add `(.*)` to ([^\s,]+)", self.printed)
        write_files(".", {path: line})

    def kvnode(self, words: list[str], given: str) -> list[str]:
        before = self.store.revision
        with patch("sys.stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(given.encode())))):
            status = self.status = run(words)
        out, err = self.store.capture.readouterr()
        self.printed = out + err
        lines = NOISE.sub("", self.printed).replace(self.cluster_id, "{cluster}").splitlines()
        if status:
            assert self.store.revision == before or "Skipped" in err
            return [*lines, f"exit {status}"]
        if words[0] not in ("import", "validate"):
            return lines
        assert "Warning" not in self.printed
        if words[0] == "validate" or "--dry-run" in words:
            return lines
        stored = [f"{key} = {value}".rstrip() for key, value in self.store.contents().items()]
        return [*(line for line in lines if not line.startswith(("+ ", "~ "))), *stored]

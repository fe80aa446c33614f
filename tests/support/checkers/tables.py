"""Checks generated pages, and text between the comments `NAME: begin` and `NAME: end` in a file.

A difference fails the test. With KVNODE_REWRITE=1 the text is regenerated instead.
"""

import os
from collections.abc import Iterable
from pathlib import Path

COMMENTS = {".md": "<!-- {} -->", ".pxd": "# {}"}


def table(head: str, rows: Iterable[Iterable[str]]) -> list[str]:
    """Returns the lines of a Markdown table, followed by an empty line."""
    cells = head.count("|") - 1
    return [head, "|" + "---|" * cells, *(f"| {' | '.join(row)} |" for row in rows), ""]


def check(path: Path, name: str, lines: Iterable[str]) -> None:
    """Asserts that the section `name` of the file consists of these lines."""
    begin, end = (COMMENTS[path.suffix].format(f"{name}: {word}") for word in ("begin", "end"))
    text = path.read_text()
    before, rest = text.split(begin + "\n")
    found, after = rest.split(end)
    wanted = "\n".join(lines) + "\n"
    if os.environ.get("KVNODE_REWRITE"):
        path.write_text(before + begin + "\n" + wanted + end + after)
    else:
        assert found == wanted, f"the tables in {path.name} are out of date: run make data-rewrite"


def check_pages(folder: Path, pages: dict[str, list[str]]) -> None:
    """Asserts that a folder has exactly these pages. Their names are given without `.md`."""
    wanted = {f"{name}.md": "\n".join([*lines, ""]) for name, lines in pages.items()}
    if os.environ.get("KVNODE_REWRITE"):
        for path in folder.glob("*.md"):
            path.unlink()
        for name, text in wanted.items():
            (folder / name).write_text(text)
    found = {path.name: path.read_text() for path in folder.glob("*.md")}
    assert found == wanted, f"the pages in {folder} are out of date: run make data-rewrite"

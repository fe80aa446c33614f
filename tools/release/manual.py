"""Copies the manual into the release tarball, because error messages cite its pages.

The tarball has no source tree. So a link to the source becomes text that names the file.
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path

FILES = "README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md", "LICENSE"
FOLDERS = "docs", "deploy", "examples"  # the guides use the alert rules and the examples
RELATIVE_LINK = re.compile(r"\[(?P<text>[^\[\]]+)\]\((?P<path>[\w./-]+)(#[^)]*)?\)")


def copy(repository: Path, folder: Path) -> None:
    """Copies FILES and FOLDERS from the repository, given as a resolved path, into `folder`."""

    def copy_file(source: str | Path, destination: str | Path) -> None:
        shutil.copy(source, destination)
        if Path(source).suffix == ".md":
            Path(destination).write_text(_without_links_to_source(Path(source), repository))

    for name in FILES:
        copy_file(repository / name, folder / name)
    for name in FOLDERS:
        shutil.copytree(repository / name, folder / name, copy_function=copy_file)


def _without_links_to_source(page: Path, repository: Path) -> str:
    def replace(link: re.Match[str]) -> str:
        target = (page.parent / link["path"]).resolve()
        if not target.exists():  # code that only looks like a link, such as `handlers[kind](event)`
            return link[0]
        path = target.relative_to(repository)
        if path.parts[0] in FILES + FOLDERS:
            return link[0]
        if str(path).endswith(link["text"].strip("`/")):
            return f"`{path}`"
        return f"{link['text']} (`{path}` in the repository)"

    return RELATIVE_LINK.sub(replace, page.read_text())

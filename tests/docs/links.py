"""Checks the links in a copy of the manual."""

import re
from pathlib import Path

from tools.release import manual


def dead_links(folder: Path) -> list[str]:
    """Finds inline links, link definitions and HTML links that lead to no file in `folder`."""
    link = re.compile(r"""(?:\]\(|^\[.+\]: |(?:href|src)=")(?!\w+:)([^\s#)"]+)""", re.MULTILINE)
    return [
        f"{page}: {target}"
        for pattern in ("*.md", *(f"{name}/**/*.md" for name in manual.FOLDERS))
        for page in folder.glob(pattern)
        for target in link.findall(re.sub(r"(?s)```.*?```", "", page.read_text()))
        if not (page.parent / target).exists()
    ]

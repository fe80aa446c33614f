"""MkDocs hooks that build a site from pages that are written for GitHub (`make docs`).

- Pages are parsed as CommonMark, as on GitHub. MkDocs' own parser has other rules for lists.
- A link that leaves docs/ leads to a copy of that file or folder, below `repository/` in the site.
- The navigation follows the folders. The lists in each index.md give the order and the groups.
- Pagefind indexes the finished pages. tools/docs_theme adds its search dialog to them.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import unquote, urlsplit
from xml.etree import ElementTree

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor
from markdown.treeprocessors import Treeprocessor
from markdown_it import MarkdownIt
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page
from pathspec import GitIgnoreSpec
from pygments.lexers import find_lexer_class_for_filename
from pymdownx.highlight import Highlight

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
IGNORED = GitIgnoreSpec.from_lines((ROOT / ".gitignore").read_text().splitlines())
LINK_ATTRIBUTES = {"a": "href", "img": "src"}

PARSER = MarkdownIt("commonmark").enable(["table", "strikethrough"])


# --- pages and their links ----------------------------------------------------------------------


def markdown_of(path: Path) -> str:
    """Returns a page's text, or a page that shows a source file or lists a folder."""
    if path.suffix == ".md":
        return path.read_text()
    title = f"# `{path.relative_to(ROOT)}`\n\n"
    if path.is_file():
        lexer = find_lexer_class_for_filename(path.name)
        language = lexer.aliases[0] if lexer else "text"
        return f"{title}``````{language}\n{path.read_text().rstrip()}\n``````\n"
    names = [child.name + "/" if child.is_dir() else child.name for child in sorted(path.iterdir())]
    return title + "".join(
        f"- [`{name}`]({path.name}/{name})\n"
        for name in names
        if not IGNORED.match_file(f"{path.relative_to(ROOT)}/{name}")
    )


def parse(text: str, page: Path) -> ElementTree.Element:
    """Returns Markdown as a tree of HTML. Raises PluginError for a tag that is not closed."""
    html = re.sub(r"<!--.*?-->", "", PARSER.render(text), flags=re.DOTALL)
    try:
        return ElementTree.fromstring(f"<div>{html}</div>")
    except ElementTree.ParseError as error:
        line = html.split("\n")[error.position[0] - 1]
        raise PluginError(f"{page}: close the HTML tag, or put it in backticks: {line}") from error


def target_of(link: str, page: Path) -> Path | None:
    """Returns the existing file or folder that a link names. MkDocs reports the missing ones."""
    url = urlsplit(link)
    if url.scheme or not url.path:
        return None
    target = (page.parent / unquote(url.path)).resolve()
    return target if target.exists() and ROOT in target.parents else None


def linked_from(page: Path) -> list[Path]:
    links = parse(markdown_of(page), page).findall(".//a[@href]")
    return [target for link in links if (target := target_of(link.attrib["href"], page))]


def path_in_site(path: Path) -> Path:
    """Returns the name that MkDocs knows a file or folder by, relative to docs/."""
    if path.is_file() and DOCS in path.parents:
        return path.relative_to(DOCS)
    return Path(f"repository/{path.relative_to(ROOT)}.md")


def path_in_repository(file: File) -> Path:
    """The reverse of `path_in_site`."""
    if copy := re.fullmatch(r"repository/(.+)\.md", file.src_uri):
        return ROOT / copy[1]
    return DOCS / file.src_uri


# --- the parser ---------------------------------------------------------------------------------


class CommonMark(Extension):
    """Replaces MkDocs' parser. MkDocs still checks the links, and makes the table of contents."""

    tree: ElementTree.Element
    """The page that MkDocs renders next."""

    def extendMarkdown(self, md: Markdown) -> None:
        md.preprocessors.register(DropText(md), "drop_text", priority=100)
        md.treeprocessors.register(UseTree(md, self.tree), "use_tree", priority=100)
        md.treeprocessors.deregister("inline")


class DropText(Preprocessor):
    def run(self, lines: list[str]) -> list[str]:
        return []


class UseTree(Treeprocessor):
    """Supplies the parsed page, and highlights its code."""

    def __init__(self, md: Markdown, tree: ElementTree.Element) -> None:
        super().__init__(md)
        self.tree = tree

    def run(self, root: ElementTree.Element) -> ElementTree.Element:
        for block in self.tree.findall(".//pre[code]"):
            (code,) = block
            language = code.get("class", "text").removeprefix("language-")
            html = Highlight(self.md).highlight(code.text or "", language)
            block.clear()
            block.tag, block.text = "p", self.md.htmlStash.store(html)
        return self.tree


COMMON_MARK = CommonMark()


# --- the navigation -----------------------------------------------------------------------------


def section(folder: Path) -> list[str | dict]:
    """Returns a folder's entries for `nav`. Pages that its index doesn't link to come last."""
    unplaced: dict[Path | None, str | dict] = {
        page: str(path_in_site(page)) for page in sorted(folder.glob("*.md"))
    }
    for page in sorted(folder.glob("*/index.md")):
        title = parse(page.read_text(), page).findtext("h1")
        unplaced[page] = {title: section(page.parent)}
    index = folder / "index.md"
    if not index.exists():
        return list(unplaced.values())

    entries, heading = [unplaced.pop(index)], ""
    for block in parse(index.read_text(), index):
        if block.tag == "h2":
            heading = "".join(block.itertext())
        elif block.tag in ("ul", "table"):
            targets = [target_of(link.attrib["href"], index) for link in block.iter("a")]
            listed = [unplaced.pop(target) for target in targets if target in unplaced]
            entries += [{heading: listed}] if heading and listed else listed
    return [*entries, *unplaced.values()]


# --- the hooks ----------------------------------------------------------------------------------


def on_config(config: MkDocsConfig) -> None:
    config.markdown_extensions.append(COMMON_MARK)
    config.nav = [
        {"Tutorial": "tutorial.md"},
        {"Guides": section(DOCS / "guides")},
        {"Concepts": section(DOCS / "concepts")},
        {"Reference": section(DOCS / "reference")},
        {"Internals": section(DOCS / "internals")},
    ]


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Adds all that the pages link to outside docs/, and whatever that links to."""
    unread = [path_in_repository(file) for file in files.documentation_pages()]
    while unread:
        for target in linked_from(unread.pop()):
            name = str(path_in_site(target))
            if name not in files.src_uris:
                files.append(
                    File.generated(
                        config,
                        name,
                        content=markdown_of(target),
                        inclusion=InclusionLevel.NOT_IN_NAV,
                    )
                )
                unread.append(target)


def on_page_markdown(markdown: str, page: Page, **_: object) -> None:
    """Parses the page, and points its links into the site."""
    path = path_in_repository(page.file)
    COMMON_MARK.tree = parse(markdown, path)
    for tag, attribute in LINK_ATTRIBUTES.items():
        for element in COMMON_MARK.tree.iter(tag):
            link = element.get(attribute, "")
            if target := target_of(link, path):
                relative = os.path.relpath(path_in_site(target), path_in_site(path).parent)
                element.set(attribute, urlsplit(link)._replace(path=relative).geturl())

    if page.parent is None:  # it has no neighbours to list
        page.meta["hide"] = ["navigation"]
    page.meta["searchable"] = path.suffix == ".md"  # not the copies of source files


def on_post_build(config: MkDocsConfig) -> None:
    """Builds the search index. It leaves out the ¶ after each heading."""
    flags = f"--site={config.site_dir}", "--exclude-selectors=.headerlink", "--silent"
    subprocess.run([sys.executable, "-m", "pagefind", *flags], check=True)

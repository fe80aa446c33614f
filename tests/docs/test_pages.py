"""Checks the tables, names, links and commands in the documentation against the code.

The tables of RPCs, flags, metrics and thresholds are generated here. KVNODE_REWRITE=1 updates them.
"""

import os
import re
import subprocess
from collections.abc import Callable
from dataclasses import MISSING, fields
from functools import cache
from pathlib import Path

import pytest
from pathspec import GitIgnoreSpec

import kvnode
from kvnode._core.shared.metrics import TABLE
from kvnode.cli.catalog import COMMANDS
from kvnode.config.etcd_flags import INERT, REFUSED
from kvnode.config.node_config import Config
from kvnode.config.option_parsers import parse_list
from kvnode.config.options import OPTIONS
from kvnode.server.gateway.handlers.rpc_table import SERVICES
from kvnode.server.gateway.http.application import Application
from tests.support.checkers import tables
from tests.support.checkers.tables import table
from tests.support.paths import ROOT

ETCD_PAGE = ROOT / "docs/reference/etcd.md"
PAGES = sorted(
    page
    for pattern in ("*.md", "docs/**/*.md", "bindings/*/README.md")
    for page in ROOT.glob(pattern)
)
MAKE_TARGETS = set(re.findall(r"^([a-z0-9-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
DURATIONS = (("h", 3600), ("m", 60), ("s", 1))


# --- tables -------------------------------------------------------------------------------------


def default(name: str) -> str:
    """Returns an option's default as it would be written on the command line."""
    (item,) = [f for f in fields(Config) if f.name == name.replace("-", "_")]
    value = item.default
    assert value is not MISSING
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        return ",".join(value)
    if isinstance(value, float):
        for unit, seconds in DURATIONS:
            if value and not value % seconds:
                return f"{value / seconds:g}{unit}"
        return f"{value * 1000:g}ms" if value else "0"
    return str(value)


def flags() -> list[str]:
    def rows(wanted: Callable[[str], bool]) -> list[list[str]]:
        return [
            [f"`--{name}`", f"`{default(name)}`" if default(name) else "", option.help]
            for name, option in OPTIONS.items()
            if wanted(name)
        ]

    def grouped(known: dict[str, str]) -> list[list[str]]:
        reasons = dict.fromkeys(known.values())
        return [
            [", ".join(f"`--{name}`" for name in sorted(known) if known[name] == why), why]
            for why in reasons
        ]

    head = "| flag | default | |"
    lines = ["Supported flags of etcd:", ""]
    lines += table(head, rows(lambda n: OPTIONS[n].etcd and OPTIONS[n].has_effect))
    lines += ["Validated, but without effect; setting one logs a warning:", ""]
    lines += table(head, rows(lambda n: OPTIONS[n].etcd and not OPTIONS[n].has_effect))
    lines += ["Accepted and ignored, with this warning at start-up:", ""]
    lines += table("| flags | |", grouped({n: why for n, (_, why) in INERT.items()}))
    lines += ["Refused, because ignoring them would be misleading:", ""]
    lines += table("| flags | |", grouped({n: why for n, (_, why) in REFUSED.items()}))
    lines += ["Any flag may have the prefix `experimental-`. These flags are kvnode's own:", ""]
    lines += table(head, rows(lambda n: not OPTIONS[n].etcd))
    return lines[:-1]


def rpcs() -> list[str]:
    return table(
        "| service | RPCs |",
        (
            [f"`{service}`", ", ".join(rpc.name for rpc in rpcs)]
            for service, rpcs in SERVICES.items()
        ),
    )[:-1]


def metrics() -> list[str]:
    return table("| name | type | |", ([f"`{row.name}`", row.kind, row.help] for row in TABLE))[:-1]


@pytest.mark.parametrize("page, make", [("etcd", rpcs), ("node", flags), ("metrics", metrics)])
def test_table(page: str, make: Callable[[], list[str]]) -> None:
    tables.check(ROOT / f"docs/reference/{page}.md", make.__name__, make())


def test_http_paths_are_named() -> None:
    """The table in docs/reference/etcd.md lists every page that the client port serves."""

    class Site:
        config = Config(advertise_client_urls=parse_list("http://localhost:2379"))

    router = Application(Site())  # type: ignore[arg-type, attr-defined]
    paths = {"/v3", *router.pages}
    text = ETCD_PAGE.read_text()
    missing = [p for p in sorted(paths) if p.count("/") == 1 and f"`{p}`" not in text
               and f" {p}/..." not in text]  # fmt: skip
    assert paths and missing == []


# --- names --------------------------------------------------------------------------------------


@cache
def sources() -> dict[str, str]:
    """Returns the text of each source file, keyed by its path in the repository."""
    ignored = GitIgnoreSpec.from_lines([".git", *(ROOT / ".gitignore").read_text().splitlines()])
    listed = []
    for path, folders, files in os.walk(ROOT):
        folder = Path(path).relative_to(ROOT)
        folders[:] = [name for name in folders if not ignored.match_file(f"{folder / name}/")]
        listed += [str(folder / name) for name in files if not ignored.match_file(folder / name)]
    kinds = (".py", ".pyx", ".pxd", ".proto", ".sh", ".h")
    return {
        name: (ROOT / name).read_text() if name.endswith(kinds) else ""
        for name in listed
        if (ROOT / name).is_file()
    }


def code_spans(page: Path) -> list[str]:
    text = re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)
    return re.findall(r"`([^`\n]+)`", text)


@pytest.mark.parametrize("page", PAGES, ids=lambda p: p.name)
def test_files_that_are_named_exist(page: Path) -> None:
    missing = []
    for span in code_spans(page):
        if not re.fullmatch(r"[\w./-]+\.(pyx|pxd|py|md|toml|proto)", span) or span.startswith("x."):
            continue
        if not any(name == span or name.endswith(f"/{span}") for name in sources()):
            missing.append(span)
    assert [m for m in missing if m not in ("codes.py",)] == []


@cache
def classes() -> dict[str, str]:
    """Maps each class name to the text of the files that define it."""
    found: dict[str, str] = {}
    for text in sources().values():
        for name in re.findall(r"^ *(?:cdef )?class (\w+)", text, re.MULTILINE):
            found[name] = found.get(name, "") + text
    return found


@cache
def called() -> set[str]:
    """Returns every name that is followed by a parenthesis in the sources."""
    return {name for text in sources().values() for name in re.findall(r"\b([a-z_]\w*)\(", text)}


@pytest.mark.parametrize("page", PAGES, ids=lambda p: p.name)
def test_functions_that_are_named_exist(page: Path) -> None:
    """`Class.name` must be in that class's file, and names in step tables must be in the code."""
    missing = []
    for span in code_spans(page):
        if found := re.fullmatch(r"([A-Z]\w+)\.([a-z_]\w*)", span):
            kind, name = found.groups()
            if kind in kvnode.__all__ and hasattr(getattr(kvnode, kind), name):
                continue  # it may be inherited from a class in another file
            if not re.search(rf"\b{name}\b", classes().get(kind, "")):
                missing.append(span)
    for cell in re.findall(r"^\| \d+ \|([^|]*)\|", page.read_text(), re.MULTILINE):
        missing += [name for name in re.findall(r"`([a-z_]\w*)`", cell) if name not in called()]
    assert [m for m in missing if m != "BatchResponse.refused"] == []  # a protobuf field


# --- links and commands -------------------------------------------------------------------------


def anchors(page: Path) -> set[str]:
    heads = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", head.lower()).replace(" ", "-") for head in heads}


@pytest.mark.parametrize("page", PAGES, ids=lambda p: p.name)
def test_links(page: Path) -> None:
    broken = []
    for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text().replace("\n", " ")):
        if target.startswith(("http://", "https://")):
            continue
        file, _, anchor = target.partition("#")
        to = page if not file else (page.parent / file)
        if not to.exists() or (anchor and anchor not in anchors(to)):
            broken.append(target)
    assert broken == []


def test_no_table_was_wrapped_like_a_paragraph() -> None:
    broken = [
        (page.name, line)
        for page in PAGES
        for line in page.read_text().splitlines()
        if "|---|" in line and line.strip("|-: ")
    ]
    assert broken == []


def test_pages_that_are_named_by_their_path_exist() -> None:
    """Messages, comments and alerts name a page, and often its section, without a link."""
    files = sources().keys() - {"tests/docs/test_site.py"}  # which invents pages
    named = {
        (name, page.decode(), anchor.decode())
        for name in files
        for page, anchor in re.findall(rb"(docs/[\w/-]+\.md)#?([\w-]*)", (ROOT / name).read_bytes())
    }
    broken = [
        (name, page, anchor)
        for name, page, anchor in sorted(named)
        if page not in sources() or (anchor and anchor not in anchors(ROOT / page))
    ]
    assert named and broken == []


@pytest.mark.parametrize("part", ["guides", "reference", "internals"])
def test_the_index_lists_every_page(part: str) -> None:
    folder = ROOT / "docs" / part
    listed = re.findall(r"^- \[.+?\]\((.+?)\)", (folder / "index.md").read_text(), re.MULTILINE)
    assert {page.name for page in folder.glob("*.md")} - set(listed) == {"index.md"}


@pytest.mark.parametrize("page", PAGES, ids=lambda p: p.name)
def test_commands(page: Path) -> None:
    """Every `kvnode COMMAND` in a shell block and every `make TARGET` exists."""
    text = page.read_text()
    known = set(COMMANDS)
    blocks = "\n".join(re.findall(r"```(?:console|sh)\n(.*?)```", text, re.DOTALL))
    used = re.findall(r"(?:^|\| |/)(?:\$ )?(?:\.venv/bin/)?kvnode (?:-w json )?([a-z]\S*)", blocks,
                      re.MULTILINE)  # fmt: skip
    wrong = [name for name in used if name not in known and not name.startswith("0.")]
    wrong += [name for name in re.findall(r"(?:^|[`$] ?)make ([a-z0-9-]+)", text, re.MULTILINE)
              if name not in MAKE_TARGETS]  # fmt: skip
    assert wrong == []


def test_make_help_describes_every_target() -> None:
    printed = subprocess.check_output(["make", "help"], cwd=ROOT, text=True)
    assert set(re.findall(r"^  (\S+) +\S", printed, re.MULTILINE)) == MAKE_TARGETS


def test_each_security_promise_names_a_test_that_exists() -> None:
    named = set(re.findall(r"`(test_\w+)`", (ROOT / "SECURITY.md").read_text()))
    sources = "".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    assert named and not named - set(re.findall(r"def (test_\w+)", sources))

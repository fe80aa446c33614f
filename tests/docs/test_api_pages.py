"""Generates docs/reference/python-api/ from the code. KVNODE_REWRITE=1 updates the pages."""

import inspect
import re
from collections.abc import Iterable
from enum import Enum
from functools import cache
from textwrap import dedent
from typing import Any
from xml.etree import ElementTree

from markdown_it import MarkdownIt

from kvnode import Code
from tests.docs.public_api import (
    CONSTRUCTED,
    INTERNAL_TYPES,
    Entry,
    exported,
    internal_members,
    own_bases,
    public_api,
)
from tests.support.checkers.tables import check_pages, table
from tests.support.paths import ROOT

FOLDER = ROOT / "docs/reference/python-api"
NOTICE = "<!-- Generated from the docstrings by `make data-rewrite`. Don't edit it by hand. -->"
PAGES = {
    "client": ("Client and AsyncClient", r"client\.(client|async_client|credentials|endpoints)"),
    "recipes": ("Watch, Mirror, Lease, Lock and others", r"client\.(blocking|reads|recipes)"),
    "arguments": (
        "Conditions and arguments",
        r"client\.(conditions|messages|operations)|base\.text",
    ),
    "results": ("Result classes", r"client\.results"),
    "errors": ("Exceptions and codes", r"base\.(errors|codes)"),
    "pipeline": ("kvnode.pipeline", r"pipeline|base\.progress"),
    "loadgen": ("kvnode.loadgen", r"loadgen"),
}
"""Each page's title, and a pattern of the modules whose names it has."""
INTRODUCTION = """\
These pages have the signature and the docstring of each public name in the client, the pipeline
and the load generator. For examples, see [the guides](../../guides/index.md).

A blocking class and its asyncio counterpart, such as `Client` and `AsyncClient`, have mostly the
same methods. Those are described once, under the blocking class.

The load generator has two functions that do what [`kvnode bench`](../commands/bench.md) does, and a
user class for Locust."""
SIGNATURE_COLUMNS = 80
PARSER = MarkdownIt("commonmark")
DEFINITION = re.compile(r"^([a-z_]\w*(?:, \w+)*): ", re.MULTILINE)
CODE = re.compile(
    r"""
    `[^`]+`                                 # already marked as code
    | (?<!\w)b?"[^"\n`]*"                   # "team/**"
    | \b[a-z0-9]+://([\w:/.]*[\w/])?        # tcp://
    | \{[^}\n]*\}                           # {"rate": 2000}
    | \b[A-Z]\w+Error\b
    """,
    re.VERBOSE,
)


# --- names and links ----------------------------------------------------------------------------


@cache
def entries() -> dict[str, Entry]:
    by_name = {entry.name: entry for entry in public_api()}
    assert len(by_name) == len(public_api()), "two public objects have the same name"
    return by_name


def page_of(entry: Entry) -> str:
    for name, (_, modules) in PAGES.items():
        if re.match(modules, entry.module.removeprefix("kvnode.")):
            return name
    raise AssertionError(f"{entry.name} is public: add {entry.module} to PAGES")


def on_page(name: str) -> list[Entry]:
    """Functions come first and aliases last. An asyncio class follows its blocking counterpart."""

    def order(entry: Entry) -> tuple[object, ...]:
        stem = entry.name.removeprefix("Async")
        return stem != "Client", not entry.value, entry.is_class, stem, stem != entry.name

    return sorted((entry for entry in public_api() if page_of(entry) == name), key=order)


def heading(entry: Entry) -> str:
    """The first word keeps the anchors of `Plan` and `plan` apart."""
    word = "class " if entry.is_class else "" if entry.value else "type "
    return word + entry.name


def link(name: str) -> str:
    entry = entries()[name]
    return f"[`{name}`]({page_of(entry)}.md#{heading(entry).lower().replace(' ', '-')})"


def listing(label: str, items: Iterable[str]) -> list[str]:
    text = ", ".join(dict.fromkeys(items))
    return [f"**{label}:** {text}", ""] if text else []


def type_links(*parts: Entry) -> list[str]:
    names = (name for part in parts for name in part.type_names())
    return listing("Types", (link(name) for name in names if name in entries()))


# --- docstrings and signatures ------------------------------------------------------------------


def inline(text: str) -> str:
    """Marks literals as code, and links the names of classes."""

    def mark(found: re.Match[str]) -> str:
        code = found[0].strip("`")
        return link(code) if code[0].isupper() and code in entries() else f"`{code}`"

    return CODE.sub(mark, text)


def markdown(doc: str) -> list[str]:
    """Turns "NAME: text" into a list item, and an indented paragraph into a code block."""
    lines = []
    for paragraph in filter(None, doc.replace(" Errors: ", "\n\nErrors: ").split("\n\n")):
        if paragraph.startswith("    "):
            lines += code_block(dedent(paragraph))
            continue
        text = re.sub(r"(^|\n)Errors:", r"\1\1**Errors:**", inline(paragraph))
        if DEFINITION.match(text):
            text = DEFINITION.sub(r"- `\1`: ", text)
        lines += [text, ""]
    return lines


def code_block(text: str) -> list[str]:
    return ["```python", text, "```", ""]


class Verbatim(str):
    """Text that `inspect` prints without quotes."""

    def __repr__(self) -> str:
        return str(self)


def readable(parameter: inspect.Parameter) -> inspect.Parameter:
    annotation = getattr(parameter.annotation, "__forward_arg__", parameter.annotation)
    if isinstance(annotation, str):
        parameter = parameter.replace(annotation=Verbatim(annotation))
    if inspect.isfunction(parameter.default):
        return parameter.replace(default=Verbatim(parameter.default.__name__))
    if parameter.default is not parameter.empty and repr(parameter.default).startswith("<"):
        return parameter.replace(default=Verbatim("..."))
    return parameter


def signature(name: str, value: Any) -> str:
    found = inspect.signature(value)
    parts: list[str] = []
    for parameter in found.parameters.values():
        if parameter.kind == parameter.KEYWORD_ONLY and not any(part[0] == "*" for part in parts):
            parts.append("*")
        if parameter.name != "self":
            parts.append(str(readable(parameter)))
    start = f"async {name}(" if inspect.iscoroutinefunction(value) else f"{name}("
    end = ")" if inspect.isclass(value) else f") -> {found.return_annotation}"
    line = start + ", ".join(parts) + end
    if len(line) <= SIGNATURE_COLUMNS:
        return line
    return "\n".join([start, *(f"    {part}," for part in parts), end])


# --- sections and pages -------------------------------------------------------------------------


def describing_class(entry: Entry, attribute: str) -> type | None:
    """Returns the class, or its base class, whose docstring explains an attribute."""
    for base in own_bases(entry.value):
        doc = inspect.cleandoc(base.__doc__ or "")
        if f"`{attribute}`" in doc or attribute in ", ".join(DEFINITION.findall(doc)).split(", "):
            return base
    return None


def split_definitions(entry: Entry) -> tuple[str, dict[str, str]]:
    """Splits a class's docstring into its text and its definitions of attributes, by name."""
    kept, moved = [], {}
    for paragraph in entry.doc.split("\n\n"):
        before, *rest = DEFINITION.split(paragraph)
        pairs = zip(rest[::2], rest[1::2], strict=True)
        defined = {name: text for names, text in pairs for name in names.split(", ")}
        if not before and all(
            name in entry.members and not entry.members[name].doc for name in defined
        ):
            moved |= defined
        else:
            kept.append(paragraph)
    return "\n\n".join(kept), moved


def attribute_table(entry: Entry, attributes: list[Entry], defined: dict[str, str]) -> list[str]:
    rows = []
    for attribute in attributes:
        text = inline(" ".join(defined.get(attribute.name, attribute.doc).split()))
        if not text and (base := describing_class(entry, attribute.name)):
            text = "See above." if base is entry.value else inline(f"See `{base.__name__}`.")
        cells = f"`{attribute.name}`", attribute.annotation and f"`{attribute.annotation}`", text
        rows.append([cell.replace("|", "\\|") for cell in cells])
    return table("| attribute | type | meaning |", rows) + type_links(*attributes) if rows else []


def is_shared(member: Entry, blocking: Entry) -> bool:
    """Whether the blocking class has this member, with the same docstring and parameters."""
    other = blocking.members.get(member.name)
    if other is None or member.doc not in ("", other.doc):
        return False

    def plain(method: Entry) -> str:
        return re.sub(r"[aA]sync|[\s,]", "", signature("", method.value))

    return not member.value or plain(member) == plain(other)


def shared_members(shared: list[Entry], blocking: Entry) -> list[str]:
    groups: dict[str, list[str]] = {}
    for member in shared:
        if not member.value:
            label = "Attributes"
        elif inspect.iscoroutinefunction(member.value):
            label = "Coroutines, for `await`"
        elif "AsyncIterator" in member.type_names():
            label = "Iterators, for `async for`"
        else:
            label = "Ordinary methods"
        groups.setdefault(label, []).append(f"`{member.name}`")
    text = (
        f"This is {link(blocking.name)} for asyncio. The following members are described there.\n"
        "Where a signature names a blocking class, they use its `Async` counterpart."
    )
    return [text, "", *(line for group in groups.items() for line in listing(*group))]


def class_body(entry: Entry) -> list[str]:
    kind, members = entry.value, list(entry.members.values())
    blocking = entries().get(entry.name.partition("Async")[2])
    doc, defined = split_definitions(entry)
    lines = [] if blocking and blocking.doc == entry.doc else markdown(doc)
    bases = own_bases(kind)[1:]
    lines += listing("Base classes", (link(e.name) for e in public_api() if e.value in bases))
    if blocking:
        shared = [member for member in members if is_shared(member, blocking)]
        members = [member for member in members if member not in shared]
        lines += shared_members(shared, blocking)
        if entry.name in CONSTRUCTED:
            lines += [f"The constructor has the parameters of {link(blocking.name)}.", ""]
    elif entry.name in CONSTRUCTED and inspect.isfunction(kind.__init__):
        lines += markdown(inspect.cleandoc(kind.__init__.__doc__ or ""))
    truth = getattr(kind, "__bool__", None)
    if inspect.isfunction(truth) and truth.__doc__:
        lines += listing("Truth value", [inline(inspect.getdoc(truth))])
    lines += attribute_table(entry, [member for member in members if not member.value], defined)
    if kind is Code:
        rows = ([f"`{code.name}`", str(code.value), code.status[1]] for code in Code)
        lines += table("| name | number | message |", rows)
    elif issubclass(kind, Enum):
        lines += listing("Values", (f"`{item.name}` ({item.value})" for item in kind))
    for method in (member for member in members if member.value):
        lines += [f"### {method.name} ({entry.name})", ""]
        lines += code_block(signature(f"{entry.name}.{method.name}", method.value))
        lines += markdown(method.doc) + type_links(method)
    return lines


def section(entry: Entry) -> list[str]:
    names = [name for name, value in exported().items() if value is entry.value]
    name, *aliases = names or [f"{entry.module}.{entry.name}"]
    if not entry.value:
        declaration = f"{entry.name} = {entry.annotation}"
    elif entry.is_class and entry.name not in CONSTRUCTED:
        declaration = f"class {name}"
    else:
        declaration = signature(name, entry.value)
    lines = [f"## {heading(entry)}", "", *code_block(declaration)]
    lines += listing("Alias", (f"`{alias}`" for alias in aliases))
    return lines + (
        class_body(entry) if entry.is_class else markdown(entry.doc) + type_links(entry)
    )


def test_the_pages_equal_the_code() -> None:
    pages, rows = {}, []
    for name, (title, _) in PAGES.items():
        listed = on_page(name)
        pages[name] = [f"# {title}", "", *(line for entry in listed for line in section(entry))]
        rows.append([f"[{title}]({name}.md)", ", ".join(link(entry.name) for entry in listed)])
    pages["index"] = ["# Python API", "", INTRODUCTION, "", *table("| page | names |", rows)]
    check_pages(FOLDER, {name: [*lines, NOTICE] for name, lines in pages.items()})


def test_every_public_name_has_a_docstring() -> None:
    missing = [entry.name for entry in public_api() if not entry.doc]
    for entry in public_api():
        for name, member in entry.members.items():
            if not member.doc and (member.value or not describing_class(entry, name)):
                missing.append(f"{entry.name}.{name}")
    assert missing == [], "add docstrings, or list members as INTERNAL in tests/docs/public_api.py"


def test_every_public_name_is_on_a_page() -> None:
    """The names come from `vars`, so this also finds a member that the generator overlooks."""
    text = "".join(path.read_text() for path in FOLDER.glob("*.md"))
    sections = dict(part.split("\n", 1) for part in text.split("\n## "))
    missing = [name for name in exported() if not re.search(rf"{name}\b", text)]
    for entry in public_api():
        if entry.is_class and entry.name not in INTERNAL_TYPES:
            names = {name for base in own_bases(entry.value) for name in vars(base)}
            shown = set(re.findall(r"(?:`|### )(\w+)", sections[heading(entry)]))
            absent = names - shown - internal_members(entry.value)
            missing += [f"{entry.name}.{name}" for name in absent if name[0] != "_"]
    assert missing == []


def test_markdown_drops_no_character_of_a_docstring() -> None:
    """It would take a `*` for emphasis, or `<name>` for a tag."""

    def characters(text: str) -> str:
        return re.sub(r"[\s`]", "", text)

    for entry in public_api():
        for part in (entry, *entry.members.values()):
            html = PARSER.render("\n".join(markdown(part.doc)))
            shown = "".join(ElementTree.fromstring(f"<div>{html}</div>").itertext())
            assert characters(shown) == characters(part.doc)

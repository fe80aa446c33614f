"""Generates docs/reference/commands/ from the help. KVNODE_REWRITE=1 updates the pages."""

import re
from collections.abc import Iterable

from kvnode.cli.catalog import COMMANDS, by_heading, load_family
from kvnode.cli.flags import Command, Flag
from kvnode.cli.global_flags import GLOBAL
from kvnode.cli.help import flag_default, flag_form, flag_meaning, read_help
from tests.support.checkers.tables import check_pages, table
from tests.support.paths import ROOT

FOLDER = ROOT / "docs/reference/commands"
NOTICE = "<!-- Generated from kvnode/cli by `make data-rewrite`. Don't edit it by hand. -->"
CODE = re.compile(
    r"""
    `[^`]+`                                 # already marked as code
    | (?<!\w)'[^' ]+'                       # 'team/**'
    | (?<![\w-])(--[a-z][a-z0-9-]*|-w\ \w+)  # --prefix, -w json
    | \$?\b[A-Z]+_[\w*]+                    # KVNODE_*
    | \b[a-z0-9]+://([\w:/.]*[\w/])?        # s3://bucket
    | \{[^}]*\}                             # {file}
""",
    re.VERBOSE,
)


def markdown(text: str) -> str:
    """Marks flags, variables and URLs as code, and links to other pages."""
    text = CODE.sub(lambda found: f"`{found[0].strip('`')}`", text)
    return re.sub(r"docs/(\S+\.md)", r"[\1](../../\1)", text)


def flag_table(flags: Iterable[Flag]) -> list[str]:
    rows = []
    for flag in flags:
        cells = [
            markdown(text.replace("|", "\\|")) for text in (flag_meaning(flag), flag_default(flag))
        ]
        rows.append([f"`{flag_form(flag)}`", *cells])
    return table("| flag | meaning | default |", rows)


def section(name: str, command: Command) -> list[str]:
    parts = read_help(command)
    level = "#" * len(name.split())
    lines = [f"{level} kvnode {name}", "", markdown(command.summary), ""]
    for example in parts.examples:
        comment, _, script = example.removeprefix("# ").partition("\n")
        lines += [f"{markdown(comment)}:", "", "```sh", script, "```", ""]
    lines += [f"**Usage:** `{command.form(name)}`", ""]
    for text in parts.explanations:
        lines += [markdown(text), ""]
    for heading, flags in parts.flags_by_heading.items():
        lines += [f"{level}# {heading}", "", *flag_table(flags)]
    if name == "options":
        lines += flag_table(GLOBAL)
    elif command.shared:
        lines += ["It also accepts [the flags of all client commands](options.md).", ""]
    return lines


def page(name: str) -> list[str]:
    family = load_family(name)
    lines = [] if name in family else [f"# kvnode {name}", "", f"{COMMANDS[name].summary}.", ""]
    for full_name, command in family.items():
        lines += section(full_name, command)
    return lines


def index() -> list[str]:
    lines = [
        "# Commands",
        "",
        "Each page starts with examples. `kvnode COMMAND --help` prints the same text.",
        "[Flags](../flags.md) explains the rules that the commands share.",
        "",
    ]
    for heading, summaries in by_heading().items():
        rows = [[f"[`{name}`]({name}.md)", summary] for name, summary in summaries.items()]
        lines += [f"## {heading}", "", *table("| command | what it does |", rows)]
    return lines


def test_the_pages_equal_the_help() -> None:
    pages = {"index": index()} | {name: page(name) for name in COMMANDS}
    check_pages(FOLDER, {name: [*lines, NOTICE] for name, lines in pages.items()})

"""Formats the help. It is imported only when somebody asks for help, so commands start fast.

A command's docstring is the source of its help, and of its page in docs/reference/commands/:

    One line that says what the command does.

    # What this example is good for
    kvnode get --prefix /shop/

    Any other paragraph is an explanation.

The flags that the examples use count as the common ones, and are listed first.
"""

import inspect
import re
import textwrap
from collections.abc import Iterable
from typing import NamedTuple

from kvnode.cli.catalog import COMMANDS, by_heading, load_family
from kvnode.cli.flags import Command, Flag

WIDTH = 80
_NAME_WIDTH_MAX = 24  # a longer name gets a line of its own
_FIRST_WEEK = {
    "Run a store": ("serve", "status", "top", "backup", "bench"),
    "Work with keys": ("put", "get", "ls", "del", "ui"),
    "Publish files, and undo mistakes": ("diff", "import", "history", "revert", "rollback"),
}
_MORE = """\
kvnode COMMAND --help   shows examples and flags; start with `serve` and `put`
kvnode help --all       lists all commands, also for clusters, users and locks"""
_CONNECTING = "`kvnode options` lists the flags for connecting, such as --endpoints and --user."
_PARAGRAPH = re.compile(r".(?:<<'END'.*?\nEND|(?!\n\n).)*+(?:\n\n|\Z)", re.DOTALL)
"""Text up to an empty line. The empty lines inside a shell's here-document don't count."""


class Help(NamedTuple):
    """The parts of a command's help. An example is shell text, which starts with a comment."""

    examples: list[str]
    explanations: list[str]
    flags_by_heading: dict[str, list[Flag]]


def read_help(command: Command) -> Help:
    """Splits a command's docstring, and sorts its flags."""
    _summary, *paragraphs = _PARAGRAPH.findall(inspect.getdoc(command.run) or "")
    examples = [text.strip() for text in paragraphs if text.startswith("# ")]
    explanations = [" ".join(text.split()) for text in paragraphs if not text.startswith("# ")]
    return Help(examples, explanations, _common_flags_first(command, examples))


def _common_flags_first(command: Command, examples: list[str]) -> dict[str, list[Flag]]:
    without_comments = " ".join(example.partition("\n")[2] for example in examples)
    typed = {word.partition("=")[0] for word in without_comments.split()}
    sections = command.flag_sections()
    own = [flag for flags in sections.values() for flag in flags]
    common = [flag for flag in (*own, *command.shared) if typed.intersection(flag.spellings)]
    ordered = {"Common flags": common}
    for heading, flags in sections.items():
        ordered[heading or "Other flags"] = [flag for flag in flags if flag not in common]
    ordered = {heading: flags for heading, flags in ordered.items() if flags}
    return {"Flags": common or own} if len(ordered) == 1 else ordered


def overview() -> str:
    """Returns the text of `kvnode --help`, which fits on a screen of 24 lines."""
    title = "kvnode: a replicated key-value store for the configuration of other systems."
    lines = []
    for heading, names in _FIRST_WEEK.items():
        lines += [f"{heading}:", *(f"  {name:10}{COMMANDS[name].summary}" for name in names)]
    return _join([title, "\n".join(lines), _MORE])


def all_commands() -> str:
    """Returns the text of `kvnode help --all`."""
    blocks = [f"{heading}:\n{columns(summaries)}" for heading, summaries in by_heading().items()]
    return _join([*blocks, "`kvnode COMMAND --help` shows examples and flags."])


def command_help(name: str) -> str:
    """Returns the help of a command such as "get" or "lease grant", or of a group: "lease"."""
    family = load_family(name.split()[0])
    if name not in family:
        examples = [read_help(command).examples[0] for command in family.values()]
        return _join([f"{COMMANDS[name].summary}.", _examples(examples), _subcommands(name)])
    command = family[name]
    parts = read_help(command)
    blocks = [command.summary, _examples(parts.examples), f"Usage: {command.form(name)}"]
    blocks += map(_wrap, parts.explanations)
    if name in COMMANDS and len(family) > 1:
        blocks.append(_subcommands(name))
    blocks += [f"{title}:\n{describe(flags)}" for title, flags in parts.flags_by_heading.items()]
    if command.shared:
        blocks.append(_CONNECTING)
    return _join(blocks)


def _examples(examples: list[str]) -> str:
    # A here-document is not indented, because a pasted END must start its line.
    text = "\n\n".join(examples)
    return "Examples:\n" + textwrap.indent(text, "" if "<<" in text else "  ")


def _subcommands(group: str) -> str:
    summaries = {
        name.removeprefix(f"{group} "): command.summary
        for name, command in load_family(group).items()
        if name != group
    }
    return f"Commands (see `kvnode {group} COMMAND --help`):\n{columns(summaries)}"


def flag_form(flag: Flag) -> str:
    """Returns how a flag is typed, such as "-m, --message TEXT"."""
    return f"{', '.join(flag.spellings)} {flag.metavar}".rstrip()


def flag_meaning(flag: Flag) -> str:
    """Returns a flag's help without its default. It adds the choices, unless the help has all."""
    meaning = flag.help.partition("  [")[0]
    if set(flag.choices) <= set(re.findall(r"[\w-]+", meaning)):
        return meaning
    return f"{meaning}. One of: {', '.join(flag.choices)}"


def flag_default(flag: Flag) -> str:
    """Returns a flag's default as it is typed, or "".

    If the definition has none, the help may end with "  [what happens without the flag]".
    """
    if not flag.default:
        return flag.help.partition("  [")[2].removesuffix("]")
    if flag.metavar == "DURATION":
        hours, seconds = divmod(flag.default, 3600)
        return f"{flag.default:g}s" if seconds else f"{hours:g}h"
    return "true" if flag.default is True else str(flag.default)


def describe(flags: Iterable[Flag]) -> str:
    """Formats flags in two columns, with their choices and defaults."""
    texts = {}
    for flag in flags:
        default = flag_default(flag)
        texts[flag_form(flag)] = flag_meaning(flag) + (default and f" [default: {default}]")
    return columns(texts)


def columns(descriptions: dict[str, str]) -> str:
    """Formats names and their descriptions in two columns."""
    width = min(max(map(len, descriptions)), _NAME_WIDTH_MAX)
    lines = []
    for name, text in descriptions.items():
        if len(name) > width:
            lines += [f"  {name}", _wrap(text, f"  {'':{width}}  ")]
        else:
            lines.append(_wrap(text, f"  {name:{width}}  "))
    return "\n".join(lines)


def _wrap(text: str, start: str = "") -> str:
    return textwrap.fill(
        text,
        WIDTH,
        initial_indent=start,
        subsequent_indent=" " * len(start),
        break_on_hyphens=False,
    )


def _join(blocks: list[str]) -> str:
    return "\n\n".join(blocks) + "\n"

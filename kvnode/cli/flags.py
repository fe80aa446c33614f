"""Declares commands and their flags, and parses their arguments.

Parsing follows Go's pflag, which etcdctl uses: flags may appear anywhere before `--`, a value may
start with a dash, switches accept --prefix=false, and the error messages are the same. argparse
does none of this by itself. Importing it would also add 0.4 times Python's start-up time to
`kvnode get` (click: 2.5 times).

Our own commands are stricter, as docs/reference/flags.md says. They refuse a flag that is given
twice, and a flag in the place of a value. No command ignores an argument, as some of etcdctl's do.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, NamedTuple

from kvnode.base.text.times import (
    format_iso,
    maybe_meant_time,
    parse_period,
    parse_when,
)
from kvnode.cli.fault import EXIT_ARGS, Fault, UsageFault
from kvnode.cli.output.stdio import report

INT64_MIN = -(1 << 63)
INT64_MAX = (1 << 63) - 1
_QUOTED_MAX = 60  # characters of a wrong value that an error repeats
HELP_FLAGS = ("-h", "--help")
_ETCD_COMMANDS = frozenset(
    {
        "alarm",
        "auth",
        "check",
        "compaction",
        "completion",
        "defrag",
        "del",
        "downgrade",
        "elect",
        "endpoint",
        "get",
        "lease",
        "lock",
        "make-mirror",
        "member",
        "move-leader",
        "options",
        "put",
        "role",
        "snapshot",
        "txn",
        "user",
        "version",
        "watch",
        # These two take the flags of etcd itself.
        "serve",
        "config",
    }
)


def is_own(name: str) -> bool:
    """Returns whether a command, such as "backup list", has kvnode's rules instead of etcd's."""
    return name.partition(" ")[0] not in _ETCD_COMMANDS


class HelpRequest(Exception):
    """The user wants the help of a command, such as "backup list". `main` prints it."""

    def __init__(self, command_name: str) -> None:
        self.command_name = command_name


class Args(SimpleNamespace):
    """A parsed command line. Each flag is an attribute."""

    help = False
    positional: list[str]
    failure_notes: set[str]
    """They are printed only if the command fails, because they may explain that."""
    dash: int | None = None
    """The number of positional arguments before `--`, or None if there is no `--`."""


CommandFunction = Callable[[Args], int | None]


class Flag(NamedTuple):
    """A flag of a command. By default it accepts any text."""

    names: str
    """The name and its aliases, separated by spaces and without leading dashes."""
    help: str
    default: Any = ""
    metavar: str = "TEXT"
    """The placeholder for the value in --help. It is empty for a switch."""
    choices: Sequence[str] = ()
    """The values that shell completion offers."""
    parse: Callable[[str], Any] = str
    """Converts the value, or raises ValueError."""
    repeats: bool = False
    """Whether it is a list, whose repeated values are joined with `separator`."""
    separator: str = ","

    @property
    def name(self) -> str:
        """The attribute of `Args` that holds the value."""
        return self.names.split()[0].replace("-", "_")

    @property
    def spellings(self) -> list[str]:
        """The names as they are typed, aliases first."""
        return [f"--{name}" if len(name) > 1 else f"-{name}" for name in self.names.split()[::-1]]


def parse_switch(text: str) -> bool:
    """Parses the value of a switch, as in --prefix=false. Errors: ValueError."""
    from kvnode.base.text.booleans import BOOLEANS  # few command lines need it

    if text.lower() not in BOOLEANS:
        raise ValueError("invalid syntax")
    return BOOLEANS[text.lower()]


def switch(names: str, help: str, default: bool | None = False) -> Flag:
    """Returns a flag that is either on or off."""
    return Flag(names, help, default, metavar="", parse=parse_switch)


def choice(names: str, help: str, choices: Sequence[str], default: str | None = None) -> Flag:
    """Returns a flag that accepts only one of `choices`."""

    def parse(text: str) -> str:
        if text not in choices:
            raise ValueError(f"must be {' or '.join(choices)}")
        return text

    return Flag(names, help, default, metavar="WORD", choices=choices, parse=parse)


def number(
    names: str, help: str, default: int | None = 0, least: int = INT64_MIN, most: int = INT64_MAX
) -> Flag:
    """Returns a flag that accepts an integer from `least` to `most`."""

    def parse(text: str) -> int:
        try:
            value = int(text)
        except ValueError:
            raise ValueError("invalid syntax: give a whole number without a unit") from None
        return _in_range(value, least, most)

    return Flag(names, help, default, metavar="INT", parse=parse)


def size(
    names: str, help: str, default: int | None = None, least: int = 0, most: int = INT64_MAX
) -> Flag:
    """Returns a flag that accepts a size such as 4096, 256Mi or 1.5GiB. Its value is in bytes."""

    def parse(text: str) -> int:
        from kvnode.config.option_parsers import parse_size  # few command lines need it

        return _in_range(parse_size(text), least, most)

    return Flag(names, help, default, metavar="BYTES", parse=parse)


def output_path(names: str, help: str, metavar: str, default: str = "") -> Flag:
    """Returns a flag that names a file to create, or a folder in which to create files."""

    def parse(text: str) -> str:
        from kvnode.base.files.folders import parse_output_path  # few command lines need it

        return parse_output_path(text)

    return Flag(names, help, default, metavar, parse=parse)


def _in_range(value: int, least: int, most: int) -> int:
    if not least <= value <= most:
        bound = f"least {least}" if value < least else f"most {most}"
        raise ValueError(f"value out of range: give at {bound}")
    return value


def parse_seconds(text: str, allow_zero: bool = False) -> float:
    """Parses a DURATION of our own commands, such as 500ms or 30d. Errors: ValueError."""
    value = 0.0 if text == "0" else parse_period(text).total_seconds()
    if not value and not allow_zero:
        raise ValueError("must be more than 0")
    return value


def seconds(names: str, help: str, default: float | None, allow_zero: bool = False) -> Flag:
    """Returns a flag that accepts a duration with a unit. Its value is in seconds."""
    return Flag(
        names, help, default, metavar="DURATION", parse=lambda text: parse_seconds(text, allow_zero)
    )


def when(names: str, help: str, default: int | None = 0) -> Flag:
    """Returns a flag that accepts a revision or a time. Its value is an int or a datetime.

    A revision that looks like a time gets a note.
    """

    def parse(text: str) -> object:
        value = parse_when(text)
        if isinstance(value, int) and (meant := maybe_meant_time(value)):
            report(
                f"Note: {text} looks like a time, but a plain number is always a revision",
                f"for that time, write {format_iso(meant)}",
            )
        return value

    return Flag(names, help, default, metavar="WHEN", parse=parse)


def parse_int64(text: str | bytes, error: Fault, base: int = 10) -> int:
    """Returns `text` as a signed 64-bit integer, or raises `error`."""
    with suppress(ValueError):
        if INT64_MIN <= int(text, base) <= INT64_MAX:
            return int(text, base)
    raise error


class Command(NamedTuple):
    """A function and its flags. The function's docstring is the help text: see cli/help."""

    run: CommandFunction
    usage: str = ""
    flags: Sequence[Flag] = ()
    shared: Sequence[Flag] = ()
    """Flags that all client commands accept. The help lists only those in its examples."""
    argument_error: str = ""
    """etcdctl's message for a positional argument, if the command takes none."""

    def __call__(self, name: str, argv: Iterable[str]) -> int:
        """Runs `kvnode NAME ARGV` and returns the exit status.

        Errors: HelpRequest, Fault, and those of `run`.
        """
        args = self.parse(name, argv)
        if args.help:
            raise HelpRequest(name)
        args.failure_notes = set()
        status = None
        try:
            status = self.run(args) or 0
            return status
        finally:
            if status != 0:
                for note in args.failure_notes:
                    report(note)

    def parse(self, name: str, argv: Iterable[str]) -> Args:
        """Parses the arguments that follow the command's name. Errors: Fault."""
        flags = by_spelling((*self.flags, *self.shared))
        args = Args(positional=[], **{flag.name: flag.default for flag in flags.values()})
        given: set[str] = set()
        rest = iter(argv)
        for word in rest:
            if word == "--":
                args.dash = len(args.positional)
                args.positional += rest
            elif len(word) < 2 or word[0] != "-":
                args.positional.append(word)
            elif word in HELP_FLAGS:
                args.help = True
            else:
                flag, value = self._read_flag(name, word, rest, flags)
                if flag.name in given and not flag.repeats and is_own(name):
                    raise Fault(
                        f"{flag.spellings[-1]} is given twice",
                        EXIT_ARGS,
                        f"`kvnode {name}` takes only one: remove the other",
                    )
                given.add(flag.name)
                before = getattr(args, flag.name)
                is_added = flag.repeats and before != flag.default
                setattr(args, flag.name, f"{before}{flag.separator}{value}" if is_added else value)
        if args.positional and not self.usage and not args.help:
            from kvnode.cli.flag_suggestions import flags_for_argument

            error = self.argument_error or f"`kvnode {name}` takes only flags"
            raise Fault(error, EXIT_ARGS, flags_for_argument(name))
        return args

    def _read_flag(
        self, name: str, word: str, rest: Iterator[str], flags: dict[str, Flag]
    ) -> tuple[Flag, Any]:
        """Returns the flag in `word` and its value, which may be the next item of `rest`."""
        start, equals, attached = word.partition("=")
        is_long_flag = word.startswith("--") or f"-{start}" in flags
        if start not in flags and not is_long_flag:  # as in -wjson
            start, equals, attached = word[:2], "=", word[2:]
        if start not in flags:
            raise self._unknown_flag(name, word, flags)
        flag = flags[start]
        if equals:
            return flag, _parse_value(name, flag, attached)
        if not flag.metavar:
            return flag, True
        text = next(rest, None)
        # `import -m $UNSET --dry-run` must not write, with "--dry-run" as its message.
        if text is None or (is_own(name) and _looks_like_flag(text, flags)):
            raise UsageFault(
                f"flag needs an argument: {start}",
                hint=f"put its value after it: `kvnode {name} {start} {flag.metavar}`",
            )
        return flag, _parse_value(name, flag, text)

    def _unknown_flag(self, name: str, word: str, flags: Iterable[str]) -> Fault:
        from kvnode.cli.flag_suggestions import other_form, suggest_flag

        typed = word.partition("=")[0]  # the rest may be a password
        if advice := other_form(name, typed.lstrip("-")):
            meant = ""
            hint = advice
        else:
            names = [flag[2:] for flag in (*flags, "--help") if flag.startswith("--")]
            meant = suggest_flag(typed.lstrip("-"), names)
            hint = f"the form is `{self.form(name)}`; `kvnode {name} --help` lists the flags"
        if word.startswith("--"):
            return UsageFault(f"unknown flag: {typed}{meant}", hint=hint)
        if word[1].isdigit():
            hint = "put -- before an argument that starts with a dash"
        elif not (meant or advice) or "-- COMMAND" in self.usage:
            hint += "; put -- before arguments that start with a dash"
        return UsageFault(f"unknown shorthand flag: '{word[1]}' in {typed}{meant}", hint=hint)

    def form(self, name: str) -> str:
        """Returns how the command is typed, with placeholders."""
        return f"kvnode {name} [FLAGS] {self.usage}".rstrip()

    @property
    def summary(self) -> str:
        """The first line of the help text."""
        return (self.run.__doc__ or "").partition("\n")[0]

    def flag_sections(self) -> dict[str, list[Flag]]:
        """Returns the flags for the help, by their heading. "" stands for no special heading."""
        return {"": list(self.flags)}


def by_spelling(flags: Iterable[Flag]) -> dict[str, Flag]:
    """Maps each spelling, such as -w and --write-out, to its flag."""
    return {spelling: flag for flag in flags for spelling in flag.spellings}


def _looks_like_flag(word: str, flags: dict[str, Flag]) -> bool:
    """A misspelled long flag counts too, and so does `--`."""
    start = word.partition("=")[0]
    return start in flags or start in HELP_FLAGS or bool(re.fullmatch("--([a-z][a-z-]*)?", start))


def _parse_value(name: str, flag: Flag, text: str) -> Any:
    try:
        return flag.parse(text)
    except ValueError as error:
        names = ", ".join(flag.spellings)
        text = text if len(text) <= _QUOTED_MAX else f"{text[:_QUOTED_MAX]}..."
        if flag.metavar:
            hint = f"`kvnode {name} --help` lists the flags"
        elif flag.name in ("prefix", "from_key"):
            hint = f"here {names} is a switch, as in etcdctl: `kvnode {name} {names} {text}`"
        else:
            hint = f"{flag.spellings[-1]} is a switch: give it alone, or with =true or =false"
        raise UsageFault(
            f'invalid argument "{text}" for "{names}" flag: {error}', hint=hint
        ) from None


def command(
    usage: str = "", *flags: Flag, shared: Sequence[Flag] = (), argument_error: str = ""
) -> Callable[[CommandFunction], Command]:
    """Turns a function into a command. `usage` describes its positional arguments."""
    return lambda run: Command(run, usage, flags, shared, argument_error)


def positional(args: Args, count: int, error: str, hint: str = "", optional: int = 0) -> list[str]:
    """Returns `count` positional arguments plus up to `optional` more, or fails with `error`."""
    if not count <= len(args.positional) <= count + optional:
        raise Fault(error, EXIT_ARGS, hint)
    return args.positional


def refuse_both(args: Args, first: str, second: str) -> None:
    """Fails with etcdctl's message if both flags are set."""
    if all(getattr(args, name.replace("-", "_")) for name in (first, second)):
        raise Fault(
            f"`--{first}` and `--{second}` cannot be set at the same time, choose one", EXIT_ARGS
        )

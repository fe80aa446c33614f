"""The errors of a pipeline. Their messages never show a value, because CI logs are often public."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from datetime import datetime

from kvnode.base.errors import ArgumentError, CallerError
from kvnode.base.text.long_lists import first_lines
from kvnode.base.text.times import When
from kvnode.client.arguments import when
from kvnode.pipeline.argument_names import with_argument_names

NAN_ADVICE = "write null for a missing number"
_NAME_CHARACTERS_MAX = 250


class PipelineError(CallerError):
    """A pipeline refused to continue, and wrote nothing. The message says why, and what to do."""

    @property
    def flag_text(self) -> str:
        """The message as a command prints it, with flags in place of Python's arguments."""
        return super().__str__()

    def __str__(self) -> str:
        return with_argument_names(self.flag_text)


class OptionError(PipelineError, ArgumentError):
    """An option has a wrong value, is missing, or contradicts another."""


class ConflictError(PipelineError):
    """Someone else changed the compared keys."""

    def __init__(self, heading: str, *details: str) -> None:
        super().__init__("\n".join([heading, *details]))
        self.details = details  # the lines that name the keys


class TooLargeError(PipelineError):
    """The changes don't fit into one revision."""


class CompactedReadError(PipelineError):
    """The revision that was to be read has been compacted."""


@dataclass(frozen=True, slots=True)
class Problem:
    """An error found in a source."""

    source: str
    """The file's name."""
    line: int
    """The line number, counted from 1. It is 0 if the problem concerns the whole file."""
    reason: str
    """What is wrong."""
    record: str = field(default="", repr=False)
    """The text of a skipped record, if it is known. It may contain secrets."""
    unreadable: bool = False
    """Whether the file or folder could not be read at all. That is never skipped."""

    def __str__(self) -> str:
        return f"{place(self.source, self.line)}: {one_line(self.reason)}"


class SourceError(PipelineError):
    """The source is not valid, and nothing was written. `problems` lists all its errors.

    The message has only the first of them, and a count of the others.
    """

    def __init__(self, problems: list[Problem]) -> None:
        super().__init__(problems)
        self.problems = problems

    def __str__(self) -> str:
        return with_argument_names(self.flag_text, of_source=True)

    @property
    def flag_text(self) -> str:
        """The message as a command prints it. Like each of `problems`, it names flags."""
        lines = ["the source is not valid, so nothing was written", *first_lines(self.problems)]
        return "\n".join(lines)

    def __repr__(self) -> str:
        return f"SourceError({first_lines(self.problems)})"


def check_switches(**switches: object) -> None:
    """Raises TypeError unless all are booleans. The text "False" would otherwise count as true."""
    for name, value in switches.items():
        if not isinstance(value, bool):
            raise TypeError(f"{name} must be True or False, not {type(value).__name__}")


def check_revision(name: str, revision: int) -> None:
    """Raises TypeError unless the argument `name` is a whole number."""
    if isinstance(revision, bool) or not hasattr(revision, "__index__"):
        raise TypeError(f"{name} must be an int, not {type(revision).__name__}")


def check_when(name: str, value: When) -> int | datetime:
    """Returns a revision, or a time as a datetime. Errors: TypeError, PipelineError."""
    try:
        return when(value)
    except TypeError as error:
        raise TypeError(f"{name} {error}") from None
    except ValueError as error:
        raise OptionError(f"{name} {error}") from None


def place(source: str, line: int = 0, column: int = 0) -> str:
    """Returns FILE:LINE:COLUMN, without the numbers that are 0. An odd name gets quotes."""
    if len(source) > _NAME_CHARACTERS_MAX:  # each problem of a file repeats it
        source = "..." + source[-_NAME_CHARACTERS_MAX:]
    is_plain = re.match(r"[\w./<]", source) and source.isprintable() and ": " not in source
    name = one_line(source if is_plain else ascii(source))
    return ":".join(str(part) for part in (name, line, column) if part)


def one_line(text: str) -> str:
    """Escapes whatever a terminal would hide or interpret, and a CI runner's ##[...] commands."""
    if not text.isprintable():
        text = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
    return re.sub(r"##(?=(vso|teamcity)?\[)", r"#\\x23", text) if "##" in text else text

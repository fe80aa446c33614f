"""Names the place of each problem in a source, so that its author can repair them all at once."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvnode.pipeline.errors import Problem, SourceError, place
from kvnode.pipeline.formats.reading import FormatError
from kvnode.pipeline.formats.tree import Node
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.options import Shape

PROBLEM_BYTES = 170
"""What a problem costs of the `Allowance`. It stays in memory, however short its line was."""
JOIN_LISTS = "lists are never joined, so move all items into one of them"
_EXCERPT_CHARACTERS = 64 << 10


class FatalProblem(Problem):
    """A problem that concerns more than one record. It is never skipped, and is shown first."""

    __slots__ = ()


class SourceFile(NamedTuple):
    """What is known of a file after it is opened. Nodes and records refer to it by its `number`.

    name: its path below its source folder, or "" if it was named.
    format: "" if it could not be opened.
    locate: its `Parsed.locate`.
    shape: its own options, or None if it is no file of a `Files`.
    profile: as for `Found`.
    """

    number: int
    path: str
    name: str = ""
    format: str = ""
    is_table: bool = False
    locate: Callable[[int], tuple[int, int]] | None = None
    shape: Shape | None = None
    profile: str = ""

    @property
    def stem(self) -> str:
        """What its name adds to its keys. A profile's file has the keys of its base file."""
        stem = self.name.rpartition(".")[0]
        return stem.removesuffix(f"-{self.profile}") if self.profile else stem

    @property
    def layer(self) -> str:
        """The folder or the file that was named."""
        return self.path.removesuffix(self.name)

    def problem(self, error: FormatError, keeps_text: bool = False) -> Problem:
        """Returns the problem of an invalid record. Its text may be secret."""
        text = error.text[:_EXCERPT_CHARACTERS].strip() if keeps_text else ""
        return Problem(self.path, error.line, error.reason, text, error.unreadable)

    def fatal(self, error: FormatError) -> Problem:
        """Returns a problem after which it is unknown which records the file has."""
        return FatalProblem(self.path, error.line, error.reason, unreadable=error.unreadable)

    def error_at(self, origin: Node | Record, reason: str) -> FormatError:
        """Returns an error in the line of one of its nodes or records."""
        line, _ = self._position(origin)
        return FormatError(line, reason)

    def place(self, origin: Node | Record, with_column: bool = False) -> str:
        """Returns FILE:LINE, or FILE:LINE:COLUMN."""
        line, column = self._position(origin)
        return place(self.path, line, column if with_column else 0)

    def _position(self, origin: Node | Record) -> tuple[int, int]:
        return self.locate(origin.column) if self.locate else (origin.line, origin.column)


def problem_at(files: Sequence[SourceFile], origin: Node | Record, reason: str) -> Problem:
    """Returns the problem of one node or record."""
    file = files[origin.file]
    return file.problem(file.error_at(origin, reason))


def fatal_at(files: Sequence[SourceFile], origin: Node | Record, reason: str) -> Problem:
    """Like `problem_at`, for a problem that is never skipped."""
    file = files[origin.file]
    return file.fatal(file.error_at(origin, reason))


def given_twice(what: str, first: str, second: str, advice: str) -> str:
    """Returns the reason for a key or a name that is at two places."""
    return f"{what} is given twice, at {first} and {second}; {advice}"


def check_problems(problems: list[Problem], skip_invalid: bool) -> None:
    """Raises SourceError unless all problems may be skipped."""
    is_fatal = any(problem.unreadable or type(problem) is FatalProblem for problem in problems)
    if is_fatal or (problems and not skip_invalid):
        raise SourceError(sorted(problems, key=lambda problem: type(problem) is not FatalProblem))

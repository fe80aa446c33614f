"""Lists the problems of a source, so that its author can repair them all at once."""

from __future__ import annotations

from collections.abc import Callable

from kvnode.pipeline.errors import Problem, SourceError, place
from kvnode.pipeline.formats.reading import Allowance, FormatError
from kvnode.pipeline.formats.tree import Node
from kvnode.pipeline.source.contents import Record

_EXCERPT_CHARACTERS = 64 << 10
_PROBLEM_BYTES = 170  # a problem stays in memory, however short its line was


class Problems:
    """paths, locators: the path of each file and its `Parsed.locate`, by the file's number."""

    def __init__(self, allowance: Allowance, skip_invalid: bool = False) -> None:
        self.paths: list[str] = []
        self.locators: dict[int, Callable[[int], tuple[int, int]] | None] = {}
        self.found: list[Problem] = []
        self._fatal_count = 0
        self._allowance = allowance
        self._skip_invalid = skip_invalid

    def add(self, file: int, error: FormatError, is_fatal: bool = False) -> None:
        """Adds an invalid record. A fatal problem is never skipped, and is shown first."""
        kept = error.text[:_EXCERPT_CHARACTERS].strip() if self._skip_invalid else ""
        path = self.paths[file] if self.paths else "<source>"
        problem = Problem(path, error.line, error.reason, kept, error.unreadable)
        self.found.insert(self._fatal_count if is_fatal else len(self.found), problem)
        self._fatal_count += is_fatal
        self._allowance.owe(_PROBLEM_BYTES)

    def add_at(self, origin: Node | Record, reason: str, is_fatal: bool = False) -> None:
        """Like `add`, at the place of a node or a record."""
        self.add(origin.file, FormatError(self._locate(origin)[0], reason), is_fatal)

    def add_duplicate(
        self, what: str, earlier: Node | Record, later: Node | Record, advice: str
    ) -> None:
        """Adds a key or a name that is given twice."""
        first, second = (place(self.paths[at.file], *self._locate(at)) for at in (earlier, later))
        self.add_at(later, f"{what} is given twice, at {first} and {second}; {advice}")

    def place(self, origin: Node | Record) -> str:
        """Returns FILE:LINE."""
        return place(self.paths[origin.file], self._locate(origin)[0])

    def check(self) -> None:
        """Raises SourceError unless all problems may be skipped."""
        may_skip = self._skip_invalid and not self._fatal_count
        if any(problem.unreadable or not may_skip for problem in self.found):
            raise SourceError(self.found)

    def _locate(self, origin: Node | Record) -> tuple[int, int]:
        locate = self.locators.get(origin.file)
        return locate(origin.column) if locate else (origin.line, origin.column)

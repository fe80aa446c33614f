"""Finds the options of each file, from the patterns under `files` in .kvnode.yml."""

from kvnode.pipeline.selection import is_required, unmatched_pattern
from kvnode.pipeline.source.ignoring import PathPatterns
from kvnode.pipeline.source.options import OPTIONS_FILE, Shape, combine, overlay


class FileOptions:
    """The patterns of one .kvnode.yml. Errors: OptionError if their options contradict `flags`."""

    def __init__(self, by_pattern: dict[str, Shape], flags: Shape) -> None:
        for shape in by_pattern.values():
            combine(flags, shape)
        self.by_pattern = by_pattern
        self._patterns = PathPatterns([*by_pattern], "give options to")
        self._used: set[str] = set()

    def shape_of(self, path: str, general: Shape) -> Shape:
        """Returns `general` with the options of each matching pattern. A later pattern wins.

        path: below the directory of .kvnode.yml. A pattern may also match one of its folders.
        Errors: PipelineError if the patterns take too long.
        """
        if not self.by_pattern:
            return general
        matching = self._patterns.matching_at_or_above(path)
        self._used |= matching
        shapes = (shape for pattern, shape in self.by_pattern.items() if pattern in matching)
        return overlay(general, *shapes)

    def require_matches(self) -> None:
        """Raises OptionError if a required pattern has matched no path of `shape_of`."""
        for pattern in filter(is_required, self.by_pattern):
            if pattern not in self._used:
                explanation = "it matches no file of the source; it takes paths from that file"
                raise unmatched_pattern(f"{OPTIONS_FILE}: files", pattern, explanation)

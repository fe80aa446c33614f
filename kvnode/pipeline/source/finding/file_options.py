"""Finds the options of each file, from the patterns under `files` in .kvnode.yml."""

from kvnode.pipeline.selection import is_required, unmatched_pattern
from kvnode.pipeline.source.ignoring import PathPatterns
from kvnode.pipeline.source.options import OPTIONS_FILE, Options, Shape, overlay


class FileOptions:
    """The patterns of one .kvnode.yml.

    root: those of the environment, which come first.
    """

    def __init__(self, options: Options, root: FileOptions | None = None) -> None:
        self._options = options
        self._root = root
        self._start = root._options.start_of(options.directory) if root else ""
        self._patterns = PathPatterns([*options.files], "give options to")
        self._used: set[str] = set()

    def shape_of(self, general: Shape, path: str) -> Shape:
        """Returns `general` with the options of each matching pattern. A later pattern wins.

        path: below the directory of .kvnode.yml. A pattern may also match one of its folders.
        Errors: PipelineError if the patterns take too long.
        """
        if self._root:
            general = self._root.shape_of(general, self._start + path)
        by_pattern = self._options.files
        if not by_pattern:
            return general
        matching = self._patterns.matching_at_or_above(path)
        self._used |= matching
        shapes = (shape for pattern, shape in by_pattern.items() if pattern in matching)
        return overlay(general, *shapes)

    def require_matches(self) -> None:
        """Raises OptionError if a required pattern has matched no path of `shape_of`."""
        for pattern in filter(is_required, self._options.files):
            if pattern not in self._used:
                explanation = "it matches no file of the source; it takes paths from that file"
                raise unmatched_pattern(f"{OPTIONS_FILE}: files", pattern, explanation)

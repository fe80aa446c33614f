"""Warns if an empty file replaces a value, as it can with the format `files`."""

from __future__ import annotations

from kvnode.pipeline.errors import place
from kvnode.pipeline.planning.comparison import Comparison
from kvnode.pipeline.source.collector import SourceContents
from kvnode.pipeline.warning_lines import WarningLines


def empty_file_warnings(source: SourceContents, comparison: Comparison) -> list[str]:
    """Names the empty files whose keys have a value in the store."""
    warnings = WarningLines()
    if source.empty_files:
        for change in comparison.changes:
            if change.previous and (path := source.empty_files.get(change.key)):
                warnings.add(place(path), "it is empty, and replaces a value that is not")
    return warnings.lines()

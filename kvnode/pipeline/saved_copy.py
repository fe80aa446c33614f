"""The file of --save-previous: the target as it was before an import. Caller: plans.

The file of an earlier run may be the only copy of older values. So it is first renamed to FILE.~N~.
It comes back if nothing was written, and is removed only after a complete, atomic write.
"""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import count

from kvnode.client.client import Client
from kvnode.pipeline.changes import Result
from kvnode.pipeline.comparison import Comparison, Target
from kvnode.pipeline.errors import OptionError
from kvnode.pipeline.exports import export, private_file
from kvnode.pipeline.formats import detection
from kvnode.pipeline.formats.jsonl import encode_line
from kvnode.pipeline.progress import Progress


class SavedCopy:
    """The file for one `Plan.apply`. Errors: PipelineError if `path` has a misleading name."""

    def __init__(self, path: str, client: Client, target: Target, progress: Progress) -> None:
        if detection.by_name(path) not in (None, "jsonl"):
            raise OptionError(f"--save-previous writes JSONL, but {path} would be read back as "
                              "another format; let its name end in .jsonl")
        self._has_older = os.path.isfile(path)
        self._path = os.path.realpath(path) if self._has_older else path
        self._older = ""    # where the older file is now
        self._client = client
        self._target = target
        self._progress = progress

    def save(self, comparison: Comparison) -> None:
        """Writes the compared revision. It may be called again after a conflict."""
        if self._has_older and not self._older:
            if not comparison.summary.total:
                return
            names = (f"{self._path}.~{number}~" for number in count(1))
            self._older = next(name for name in names if not os.path.lexists(name))
            os.rename(self._path, self._older)
        prefix, exclusions = self._target.prefix, self._target.exclusions
        with private_file(self._path) as file:
            if prefix:
                export(self._client, file, prefix=prefix, revision=comparison.revision,
                       exclude=exclusions.as_given, progress=self._progress)
            for change in comparison.changes:
                exported = prefix and change.key not in exclusions
                if change.previous is not None and not exported:
                    file.write(encode_line(prefix, change.key, change.previous))

    def finish(self, result: Result, atomic: bool) -> None:
        """Decides about the older file. If that fails, both files stay."""
        with suppress(OSError):
            if not self._older or result.unknown:
                return
            if not result.total:
                os.replace(self._older, self._path)
            elif atomic:    # otherwise the newer file may hold half of an interrupted run
                os.remove(self._older)

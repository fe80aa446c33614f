"""Checks a source without a store, and lists the keys that it gives."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from kvnode.base.limits import REQUEST_BYTES_DEFAULT
from kvnode.base.progress import Progress, no_progress
from kvnode.base.text.short_repr import fields_repr
from kvnode.client.messages import Data
from kvnode.pipeline.changes import Origin
from kvnode.pipeline.source.contents import SourceContents
from kvnode.pipeline.source.kinds import Source, hold_back, read_source, resolve, shape_of
from kvnode.pipeline.source.schema import Schema


class Validated:
    """The result of `validate`.

    keys: the number of keys, including the excluded ones.
    notes: further lines for a summary.
    prefix, excluded, overriding_nothing: as for `Plan`.
    """

    def __init__(self, contents: SourceContents, prefix: bytes) -> None:
        self._contents = contents
        self.keys: int = contents.records.item_count + len(contents.excluded)
        self.notes: list[str] = contents.notes
        self.prefix: bytes = prefix
        self.excluded: list[bytes] = contents.excluded
        self.overriding_nothing: list[str] = contents.overriding_nothing

    def __repr__(self) -> str:
        return fields_repr(self, ("keys", "notes"))

    def entries(self) -> Iterator[tuple[bytes, bytes, Origin | None]]:
        """Yields each key that is not excluded, in order, with its value and its origin."""
        for record in self._contents.records:
            yield record.key, record.value, self._contents.origin_of(record)


def validate(
    source: Source,
    *,
    prefix: Data = "",
    schema: Schema | None = None,
    override: bool | None = None,
    exact: bool = False,
    lists: str | None = None,
    json_depth: int | None = None,
    max_record_bytes: int = REQUEST_BYTES_DEFAULT,
    progress: Progress = no_progress,
) -> Validated:
    """Checks a source without a server. With the format `files`, it parses each file by extension.

    The parameters are those of `plan`. Errors: SourceError with all problems, PipelineError,
    OSError.
    """
    shape = shape_of(exact, lists, json_depth)
    source, options = resolve(source, prefix=prefix, override=override, schema=schema, shape=shape)
    options = replace(
        options, record_bytes_max=max_record_bytes, progress=progress, checks_files=True
    )
    exclusions = options.exclusions()
    contents = hold_back(read_source(source, exclusions, options), exclusions)
    return Validated(contents, options.prefix)

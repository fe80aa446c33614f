"""Passes parsed files through the later stages. The package's docstring lists the stages.

Rows become records at once, so a source may be larger than the memory. Settings become records at
once too, unless a later layer may still change them. The stages share only the `Allowance`, and the
sorter of the records.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby

from kvnode.client.recipes.key_codec import TOP
from kvnode.pipeline.errors import Problem
from kvnode.pipeline.formats import tree
from kvnode.pipeline.formats.detection import SETTINGS
from kvnode.pipeline.formats.reading import Allowance, FormatError
from kvnode.pipeline.formats.tree import Node
from kvnode.pipeline.sorter import Sorter
from kvnode.pipeline.source.contents import Record, SourceContents
from kvnode.pipeline.source.layers.checks import (
    check_named_files,
    check_order,
    check_references,
    check_spellings,
)
from kvnode.pipeline.source.layers.merging import merge
from kvnode.pipeline.source.options import ReadOptions
from kvnode.pipeline.source.outline import Outline, union
from kvnode.pipeline.source.parsed_files import Document, ParsedFile
from kvnode.pipeline.source.problems import SourceFile, check_problems, fatal_at, problem_at
from kvnode.pipeline.source.records import collisions
from kvnode.pipeline.source.records.settings import ENCRYPTED_VALUE, encode_settings, encrypted
from kvnode.pipeline.source.schema import check_schema, record_tree
from kvnode.pipeline.spool import Spool
from kvnode.pipeline.warning_lines import WarningLines

_TOO_LARGE = (
    "key and value have {} bytes; at most {} are allowed "
    "(--max-record-bytes, and the node's --max-request-bytes)"
)


@dataclass
class Part:
    """What one file has given, apart from its records.

    has_keys, profiles, whole_tree, has_only_comments: see `ParsedFile`.
    documents: they are kept only for a merge or a schema.
    lists, has_slashed_names: see `Encoded`.
    """

    file: SourceFile
    problems: list[Problem]
    has_keys: bool
    profiles: frozenset[str]
    whole_tree: Node | None
    has_only_comments: bool = False
    documents: Sequence[Document] = ()
    outlines: list[Outline] = field(default_factory=list)
    lists: list[tuple[bytes, Node]] = field(default_factory=list)
    has_slashed_names: bool = False
    leased: int = 0
    notes: list[tuple[str, str]] = field(default_factory=list)


@dataclass(frozen=True)
class Collected:
    """All parts of a source. With --override, `records` lacks the settings.

    overridden: the numbers of each earlier and later file, if the later one replaced a record.
    restated: the same, if the later one has an equal record.
    """

    parts: list[Part]
    records: Spool[Record]
    problems: list[Problem]
    overridden: set[tuple[int, int]]
    restated: set[tuple[int, int]]

    @property
    def files(self) -> list[SourceFile]:
        """The files, by their numbers."""
        return [part.file for part in self.parts]


@dataclass(frozen=True)
class _Combined:
    """The records that remain of all parts. `trees` has their settings, if a schema needs them.

    overlaps: the numbers of each earlier and later file, if the merge met both at one key.
    """

    records: Spool[Record]
    outline: Outline
    trees: list[Node]
    problems: list[Problem]
    has_slashed_names: bool = False
    overlaps: set[tuple[int, int]] = field(default_factory=set)


def collect(
    parsed_files: Iterable[ParsedFile], options: ReadOptions, allowance: Allowance
) -> Collected:
    """Reads all files to their ends, and sorts their records."""
    duplicates = collisions.Duplicates(options.override, allowance)
    sorter = Sorter(Record, options.progress, duplicates.choose)
    parts = []
    for number, (_, of_layer) in enumerate(groupby(parsed_files, lambda each: each.file.layer)):
        for parsed in of_layer:
            if options.only_layers_override:
                duplicates.set_layer(parsed.file.number, number)
            options.progress("reading", sorter.added, None)
            parts.append(_read_part(parsed, sorter, options, allowance))
        if options.only_layers_override:
            sorter.end_run()  # or a later layer's row could replace a repeat before that is seen
    options.progress("reading", sorter.added, sorter.added)
    records = sorter.finish()
    problems = [problem for part in parts for problem in part.problems]
    lists = (item for part in parts for item in part.lists)
    problems += duplicates.problems(
        lists, [part.file for part in parts], options.remove_or_override
    )
    return Collected(parts, records, problems, duplicates.overridden, duplicates.restated)


def finish(
    collected: Collected,
    options: ReadOptions,
    allowance: Allowance,
    other_problems: Iterable[Problem] = (),
) -> SourceContents:
    """Merges and checks the parts. Errors: SourceError with all problems, PipelineError."""
    files = collected.files
    if options.override:
        combined = _merge_parts(collected, options, allowance)
    else:
        combined = _join_parts(collected, options)
    problems = [*other_problems, *collected.problems, *combined.problems]
    check_problems(problems, options.skip_invalid)

    notes = WarningLines()
    for part in collected.parts:
        for where, text in part.notes:
            notes.add(where, text)
    lines = notes.lines()
    if options.schema:
        lines += check_schema(_trees(combined, collected.parts, options), options, files)
    leased = sum(part.leased for part in collected.parts)
    overlaps = collected.overridden | collected.restated | combined.overlaps
    return SourceContents(
        combined.records,
        combined.outline,
        problems,
        lines,
        leased,
        has_slashed_names=combined.has_slashed_names,
        overriding_nothing=_overriding_nothing(collected, overlaps) if options.override else [],
    )


def _overriding_nothing(collected: Collected, overlaps: set[tuple[int, int]]) -> list[str]:
    """Such a file may be meant for one of an earlier layer that has since been renamed."""
    overriding = {later for earlier, later in overlaps if earlier != later}
    return [
        part.file.path
        for part in collected.parts
        if (part.documents if part.file.format in SETTINGS else part.has_keys)
        and part.file.layer != collected.parts[0].file.layer
        and part.file.number not in overriding
    ]


def _read_part(
    parsed: ParsedFile, sorter: Sorter[Record], options: ReadOptions, allowance: Allowance
) -> Part:
    """Hands a file's records to the sorter, and returns all else."""
    file = parsed.file
    part = Part(file, [*parsed.problems], parsed.has_entries, parsed.profiles, parsed.whole_tree)
    part.has_only_comments = parsed.has_only_comments
    if options.override or options.schema:
        part.documents = parsed.documents

    def add(records: list[Record]) -> None:
        for record, reason in _add_valid(records, sorter, options.record_bytes_max):
            part.problems.append(file.problem(file.error_at(record, reason)))

    for batch in parsed.batches:
        part.problems += batch.problems
        part.notes += batch.notes
        part.leased += batch.leased
        count_before = sorter.added
        add(batch.records)
        part.has_keys |= sorter.added > count_before
        options.progress("reading", sorter.added, None)
    if options.override:
        return part
    for document in parsed.documents:
        try:
            settings = options.layout.walk(TOP, document.tree, allowance)
            encoded = encode_settings(settings, options.layout)
        except FormatError as error:
            part.problems.append(file.problem(error))
            break
        for unfit in encoded.unfit:
            part.problems.append(file.problem(file.error_at(unfit.node, unfit.reason)))
        for record in _refused_ciphertext(encoded.records, options):
            part.problems.append(file.fatal(file.error_at(record, ENCRYPTED_VALUE)))
        part.outlines.append(encoded.outline)
        part.lists += encoded.lists
        part.has_slashed_names |= encoded.has_slashed_names
        add(encoded.records)
    return part


def _add_valid(
    records: list[Record], sorter: Sorter[Record], bytes_max: int
) -> list[tuple[Record, str]]:
    """Returns the records that no store would take, each with the reason."""
    valid = [one for one in records if one.key and len(one.key) + len(one.value) <= bytes_max]
    sorter.add(valid)
    invalid = []
    for record in records if len(valid) < len(records) else ():
        size = len(record.key) + len(record.value)
        if not record.key:
            invalid.append((record, "the key is empty"))
        elif size > bytes_max:
            invalid.append((record, _TOO_LARGE.format(size, bytes_max)))
    return invalid


def _join_parts(collected: Collected, options: ReadOptions) -> _Combined:
    """Without --override, the parts stand side by side, and must not overlap."""
    parts, files = collected.parts, collected.files
    outline = union([outline for part in parts for outline in part.outlines])
    problems = [*collisions.values_at_folders(outline, collected.records, files, options)]
    trees = [
        document.tree for part in parts for document in part.documents if document.root.is_document
    ]
    has_slashed_names = any(part.has_slashed_names for part in parts)
    return _Combined(collected.records, outline, trees, problems, has_slashed_names)


def _merge_parts(collected: Collected, options: ReadOptions, allowance: Allowance) -> _Combined:
    """Adds the records of the merged settings, and drops the rows that they have removed."""
    files, rows, layout = collected.files, collected.records, options.layout
    documents = [document for part in collected.parts for document in part.documents]
    if not documents:
        return _Combined(rows, Outline(), [], [*check_order(collected.overridden, files)])
    try:
        merged = merge(documents, rows, layout, allowance)
        encoded = encode_settings(merged.settings(layout, allowance), layout, merged.removed())
        trees = [merged.tree(allowance)] if options.schema else []
        problems = [*check_spellings(merged, files), *check_named_files(merged, files)]
    except (FormatError, RecursionError) as error:
        fault = error if isinstance(error, FormatError) else FormatError(0, tree.TOO_DEEP)
        return _Combined(rows, Outline(), [], [files[documents[-1].root.file].fatal(fault)])

    duplicates = collisions.Duplicates(override=True, allowance=allowance)
    sorter = Sorter(Record, options.progress, duplicates.choose)
    removals = set()
    for page in rows.pages():
        kept = []
        for row in page:
            if (remover := merged.remover_of(row, layout.codec)) is None:
                kept.append(row)
            else:
                removals.add((row.file, remover))
        _add_valid(kept, sorter, options.record_bytes_max)
    invalid = _add_valid(encoded.records, sorter, options.record_bytes_max)
    records = sorter.finish()

    problems += [fatal_at(files, node, reason) for node, reason in merged.invalid]
    if not encoded.unfit:
        problems += check_references(merged, records, layout, files)
    for record in _refused_ciphertext(encoded.records, options):  # overridden values don't count
        problems.append(fatal_at(files, record, ENCRYPTED_VALUE))
    problems += [problem_at(files, unfit.node, unfit.reason) for unfit in encoded.unfit]
    problems += [problem_at(files, record, reason) for record, reason in invalid]
    overridden = merged.overridden | duplicates.overridden
    problems += check_order(collected.overridden | overridden, files)
    overlaps = overridden | merged.restated | duplicates.restated | removals
    return _Combined(records, encoded.outline, trees, problems, encoded.has_slashed_names, overlaps)


def _refused_ciphertext(settings: list[Record], options: ReadOptions) -> list[Record]:
    return [] if options.allow_encrypted else encrypted(settings)


def _trees(combined: _Combined, parts: list[Part], options: ReadOptions) -> Iterator[Node]:
    """Yields the trees of the documents, and one for each record that comes from none."""
    yield from combined.trees
    in_trees = {
        part.file.number
        for part in parts
        if any(options.override or document.root.is_document for document in part.documents)
    }
    if len(in_trees) < len(parts):
        for record in combined.records:
            if record.file not in in_trees:
                part = parts[record.file]
                yield part.whole_tree or record_tree(record, part.file, options)

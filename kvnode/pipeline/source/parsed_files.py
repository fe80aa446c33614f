"""Opens each file of a source, and returns its documents of settings, or its stream of records.

In a folder, a file's name becomes a part of its keys: `port: 5432` in db.yml gives db/port below
the prefix. A file that is named by itself gives only port.
"""

import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cache
from typing import NamedTuple

from kvnode.pipeline.errors import Problem
from kvnode.pipeline.formats import detection, jsonl, tree
from kvnode.pipeline.formats.reading import Allowance, FormatError, Row
from kvnode.pipeline.formats.spring_profiles import choose_documents
from kvnode.pipeline.formats.tree import LIST, MAP, NULL, Node
from kvnode.pipeline.source.decoding.content import Content, read_content
from kvnode.pipeline.source.decoding.text import Text
from kvnode.pipeline.source.finding.search import Found, unreadable
from kvnode.pipeline.source.options import STDIN, STDIN_NAME, Files, ReadOptions, Shape
from kvnode.pipeline.source.parsing.file_parser import FileParser
from kvnode.pipeline.source.parsing.invisible_characters import check_name
from kvnode.pipeline.source.parsing.settings import parse_settings
from kvnode.pipeline.source.parsing.table_hints import with_table_hint
from kvnode.pipeline.source.problems import (
    JOIN_LISTS,
    PROBLEM_BYTES,
    SourceFile,
    given_twice,
)
from kvnode.pipeline.source.records.rows import Batch, batches_of

_COMMENT_SIGNS = {"yaml": "#", "toml": "#", "env": "#", "ini": "#;", "properties": "#!"}
_MERGE_SECTIONS = "the second would drop the keys below the first, so merge them, or remove one"


class Document(NamedTuple):
    """One tree of a file, and the names of that file's path, which its keys start with."""

    folders: tuple[str, ...]
    root: Node

    @property
    def tree(self) -> Node:
        """The root below its folders."""
        return tree.below(self.folders, self.root)


@dataclass(frozen=True)
class ParsedFile:
    """A file has `documents` or `batches`. Those must be read before the next file is opened.

    profiles: the Spring profiles that its documents name.
    has_entries: whether its settings state a name, be it only for another profile.
    whole_tree: with the format `files`, what a schema checks in place of the file's text.
    has_only_comments: whether it is a file of settings with at least one comment, and no more.
    """

    file: SourceFile
    documents: Sequence[Document] = ()
    batches: Iterable[Batch] = ()
    problems: Sequence[Problem] = ()
    profiles: frozenset[str] = frozenset()
    has_entries: bool = False
    whole_tree: Node | None = None
    has_only_comments: bool = False


def parse_files(
    found_files: Iterable[Found], files: Files, options: ReadOptions, allowance: Allowance
) -> Iterator[ParsedFile]:
    """Yields a result for each file, also if it can't be read."""

    @cache
    def reading_of(shape: Shape) -> tuple[FileParser, ReadOptions]:
        own_options = replace(options, shape=shape)
        return FileParser(files, own_options), own_options

    for number, found in enumerate(found_files):
        path = STDIN_NAME if found.path == STDIN else found.path
        file = SourceFile(number, path, found.name, shape=found.shape, profile=found.profile)
        parser, own_options = reading_of(found.shape)
        with ExitStack() as stack:
            try:
                data = sys.stdin.buffer
                if found.path != STDIN:
                    data = stack.enter_context(open(found.path, "rb"))
                content = read_content(data, file.path, allowance, files.format == "files")
                if files.format == "files":
                    parsed = _whole_file(content, file, parser, files, own_options, allowance)
                else:
                    parsed = _parse_file(content, file, parser, own_options, allowance)
            except FormatError as error:
                parsed = ParsedFile(file, problems=[file.fatal(error)])
            except OSError as error:
                if error.filename != found.path:  # such as a full disk under a temporary file
                    raise
                parsed = ParsedFile(file, problems=[unreadable(found.path, error)])
            yield parsed


def _parse_file(
    content: Content,
    file: SourceFile,
    parser: FileParser,
    options: ReadOptions,
    allowance: Allowance,
) -> ParsedFile:
    format, text, rows, is_table = parser.open(content, file.path, file.name, allowance)
    file = file._replace(format=format, is_table=is_table)
    if rows is None:
        return parse_documents(text, file, options, allowance)
    return ParsedFile(file, batches=batches_of(rows, file, options, allowance))


def parse_documents(
    text: Text, file: SourceFile, options: ReadOptions, allowance: Allowance
) -> ParsedFile:
    """Parses a file of settings. Errors: FormatError if it can't be decoded."""
    shape = options.shape
    stem = "" if shape.file_names is False else file.stem
    folders = tuple(stem.split("/")) if stem else ()
    problems: list[Problem] = []
    try:
        if not stem.isprintable():
            check_name(stem, 0, stem)
        file, all_roots, problems = _parse(text, file, options, allowance)
        is_for_others = file.name and file.profile and file.profile not in shape.profiles
        roots, profiles = choose_documents([] if is_for_others else all_roots, shape.documents)
        documents = [_document(root, folders, file, shape) for root in roots]
    except FormatError as error:
        error = with_table_hint(error, text, file.format)
        return ParsedFile(file, problems=[*problems, file.problem(error, options.skip_invalid)])
    return ParsedFile(
        file,
        documents=[document for document in documents if document],
        problems=problems,
        profiles=frozenset(profiles),
        has_entries=any(_has_entries(root, file.format) for root in roots or all_roots),
        has_only_comments=not all_roots and _has_only_comments(text.peek(), file.format),
    )


def _parse(
    text: Text, file: SourceFile, options: ReadOptions, allowance: Allowance, is_whole: bool = False
) -> tuple[SourceFile, list[Node], list[Problem]]:
    """Returns the file with its `locate`, its documents, and its problems. Errors: FormatError.

    With --override, a value may be repeated, but no section.
    """
    source = tree.Input(
        text.peek(),
        file.path,
        file.number,
        allowance,
        syntax_only=is_whole,
        inline_comments=bool(options.shape.inline_comments),
    )
    parsed = parse_settings(source, file.format)
    file = file._replace(locate=parsed.locate)
    errors = [*parsed.invalid]
    kept = []
    for entries, name, earlier, later in parsed.repeats:
        is_numbered = earlier.kind is LIST and options.shape.has_numbered_lists
        is_section = bool(earlier.value) and (earlier.kind is MAP or is_numbered)
        if options.override and not (is_section or options.only_layers_override):
            continue
        advice = _MERGE_SECTIONS if is_section else options.remove_or_override
        if earlier.kind is LIST and later.kind is LIST:
            advice = JOIN_LISTS
        first, second = file.place(earlier, with_column=True), file.place(later, with_column=True)
        errors.append(file.error_at(later, given_twice(f"the name {name}", first, second, advice)))
        kept.append((entries, name, earlier))
    for entries, name, earlier in reversed(kept):
        entries[name] = earlier  # the later one is the record that may be skipped
    allowance.owe(PROBLEM_BYTES * len(errors))
    return file, parsed.roots, [file.problem(error, options.skip_invalid) for error in errors]


def _has_entries(root: Node, format: str) -> bool:
    """In JSON, [] may also be what Consul exports for a wrong prefix."""
    if root.kind is LIST and format != "json":
        return True
    return root.kind is not NULL and bool(root.value)


def _has_only_comments(text: str, format: str) -> bool:
    """Ansible's files begin with ---, which states nothing."""
    if format == "yaml":
        text = re.sub(r"(?m)^---(?!\S)", "", text)
    signs = tuple(_COMMENT_SIGNS.get(format, ""))
    lines = [*filter(None, map(str.strip, re.split(r"[\r\n]", text)))]
    return bool(lines) and all(line.startswith(signs) for line in lines)


def _document(
    root: Node, folders: tuple[str, ...], file: SourceFile, shape: Shape
) -> Document | None:
    """Returns None for a root that stands for no document. Errors: FormatError."""
    root.is_document = file.format not in ("env", "properties")  # --json-depth leaves these alone
    if root.kind is NULL or not (root.is_document or root.value):
        return None
    if not (root.kind is MAP or (root.kind is LIST and folders)):
        advice = "--format files stores a whole file as one value"
        if file.path == STDIN_NAME:
            advice = "`kvnode put KEY` stores all of its input as one value"
        raise FormatError(root.line or 1, f"expected a map of names and values; {advice}")
    if root.is_document and shape.json_depth == 0 and not folders:
        raise FormatError(1, "--json-depth 0 needs a folder, whose file names are the keys")
    return Document(folders, root)


def _whole_file(
    content: Content,
    file: SourceFile,
    parser: FileParser,
    files: Files,
    options: ReadOptions,
    allowance: Allowance,
) -> ParsedFile:
    """Returns a file as one record. Errors: FormatError."""
    data = b"".join([content.start, *content.rest])
    parser.refuse_encrypted(data)
    if not file.name:
        raise FormatError(0, "standard input has no file name for the key; save it as a file")
    parsed = ParsedFile(file)
    if options.checks_files and (format := detection.by_name(file.name)):
        text = parser.decode(content._replace(start=data), format)
        parsed = _check_syntax(text, file._replace(format=format), options, allowance)
    if files.strip_newline and data.endswith(b"\n"):
        data = data[:-1].removesuffix(b"\r")
    file = parsed.file._replace(format="files")
    row = Row(os.fsencode(file.name), data, line=0)
    return replace(parsed, file=file, batches=batches_of([row], file, options, allowance))


def _check_syntax(
    text: Text, file: SourceFile, options: ReadOptions, allowance: Allowance
) -> ParsedFile:
    if file.format == "jsonl":
        jsonl.check_syntax(text.lines())
        return ParsedFile(file)
    file, roots, problems = _parse(text, file, options, allowance, is_whole=True)
    whole_tree = None
    if options.schema and len(roots) == 1 and file.format in ("yaml", "json", "toml"):
        whole_tree = tree.below(file.name.split("/"), roots[0])
    return ParsedFile(file, problems=problems, whole_tree=whole_tree)

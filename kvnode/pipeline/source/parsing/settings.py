"""Parses a file of settings."""

from importlib import import_module
from pathlib import Path

from kvnode.pipeline.errors import PipelineError, Problem
from kvnode.pipeline.formats.reading import Allowance, FormatError
from kvnode.pipeline.formats.tree import MAP, TOO_DEEP, Input, Node, Parsed
from kvnode.pipeline.source.decoding.text import Text
from kvnode.pipeline.source.parsing.invisible_characters import check_names


def parse_settings(source: Input, format: str) -> Parsed:
    """Errors: FormatError."""
    # Loading the libraries of all formats would take longer than most imports.
    reader = import_module(f"kvnode.pipeline.formats.{format}_files")
    try:
        parsed: Parsed = reader.parse(source)
    except RecursionError:
        raise FormatError(1, TOO_DEEP) from None
    if not source.syntax_only:
        check_names(parsed, source.text)
    return parsed


def parse_alone(data: bytes, format: str, path: str, syntax_only: bool = False) -> Parsed:
    """Parses a file that is no part of a source. All its errors are in `invalid`."""
    try:
        source = Input(Text(data).peek(), path, 0, Allowance(len(data)), syntax_only)
        parsed = parse_settings(source, format)
    except FormatError as error:
        return Parsed(invalid=[error])
    for _, name, _, later in parsed.repeats:
        reason = f"the name {name} is given twice, and programs may take either value; remove one"
        parsed.invalid.append(FormatError(parsed.line_of(later), reason))
    return parsed


def read_map(path: str, format: str) -> Node:
    """Reads a file that holds one map, such as a schema. Errors: PipelineError, OSError."""
    parsed = parse_alone(Path(path).read_bytes(), format, path)
    root, *others = parsed.roots or [Node(MAP, {}, file=0, line=1)]
    if parsed.invalid or others or root.kind is not MAP:
        error = next(iter(parsed.invalid), FormatError(1, "expected one map"))
        raise PipelineError(str(Problem(path, error.line, error.reason)))
    return root

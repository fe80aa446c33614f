"""Reads and writes the formats with one assignment per line: .env and Java's .properties.

An import stores names and values as written. `${X}` is not expanded, and dots stay dots.

Each part of `cat a.env b.env` may start with a byte order mark (BOM). So a BOM is skipped at the
start of any line, unless that line continues a value.
"""

from __future__ import annotations

import io
import re
from collections.abc import Iterable, Iterator
from itertools import accumulate, chain

import javaproperties
from dotenv.parser import Binding, parse_stream

from kvnode.base.errors import CallerError
from kvnode.pipeline.errors import PipelineError
from kvnode.pipeline.formats.detection import BOM
from kvnode.pipeline.keys import printable
from kvnode.pipeline.source.collector import Collector, Record
from kvnode.sidecar.variables import as_variables

_LINE_START = rb"^(?:%s)*+" % BOM
_NOT_PROPERTIES = re.compile(rb"\0|%s<{7} " % _LINE_START, re.MULTILINE)
"""Binary data, or a merge conflict. The parser would turn both into keys."""
_SPRING_PROFILE = re.compile(
    _LINE_START + rb"[ \t]*spring\.(config\.activate\.|profiles[ \t]*[=:])", re.MULTILINE
)
_SPRING_SEPARATOR = re.compile(_LINE_START + rb"[#!]---[ \t\r]*$", re.MULTILINE)
_LEADING_BOMS = re.compile(r"\ufeff(?<![^\r\n]\ufeff)\ufeff*+")
"""BOMs at the start of a line. The search is fastest if the pattern starts with a character."""
_LONG_SPACE = re.compile(r"[^\S\r\n]{500}")
"""The time that the parser of .env takes grows with the square of a run of spaces."""
_SINGLE_QUOTED = re.compile(r"[^=]*=[^\S\r\n]*'((?:\\.|[^'\\])*+)'", re.DOTALL)
"""In such a value, the parser turns two backslashes into one. Shells, Compose and Node don't."""


def read_env(data: bytes, folder: bytes, out: Collector) -> None:
    """Reads a .env file into keys below `folder`. Bytes that are not UTF-8 stay as they are."""

    def encode(text: str) -> bytes:
        return text.encode(errors="surrogateescape")

    whole = data.decode(errors="surrogateescape")
    blanked = _LEADING_BOMS.sub(lambda boms: " " * len(boms[0]), whole)
    if spaces := _LONG_SPACE.search(blanked):
        out.reject(whole.count("\n", 0, spaces.start()) + 1, "500 or more spaces in a row")
        return
    bindings = parse_stream(io.StringIO(blanked))
    for binding in bindings if blanked == whole else _with_boms_in_values(bindings, whole):
        text, line = binding.original
        line += text.removesuffix(text.lstrip()).count("\n")  # it includes earlier blank lines
        if binding.key is not None and binding.value is not None:
            out.charge(len(folder), line)
            if not binding.key.isprintable():
                out.warn_of_invisible(line, binding.key)
            quoted = _SINGLE_QUOTED.match(text)
            value = quoted[1].replace("\\'", "'") if quoted else binding.value
            out.add_assignment(folder, encode(binding.key), encode(value), line)
        elif binding.error or binding.key is not None:
            out.reject(line, "expected NAME=VALUE; check the = and the quotes", encode(text))


def _with_boms_in_values(bindings: Iterable[Binding], whole: str) -> Iterator[Binding]:
    """Restores the BOMs inside quotes. `bindings` are those of `whole` with spaces for its BOMs.

    Only the parser knows which lines continue a quoted value. So each binding that had a BOM after
    its first word is parsed again, from the real text.
    """
    end = 0
    for binding in bindings:
        blanked, line = binding.original
        end += len(blanked)
        indent = len(blanked) - len(blanked.lstrip())
        real = blanked[:indent] + whole[end - len(blanked) + indent : end]
        if real != blanked:
            binding = next(parse_stream(io.StringIO(real)))
            binding = binding._replace(original=binding.original._replace(line=line))
        yield binding


def split_properties(data: bytes) -> list[tuple[int, bytes]]:
    """Returns the first line and the text of each document. Spring's profiles are documents."""
    if not _SPRING_PROFILE.search(data):
        return [(1, data)]
    parts = _SPRING_SEPARATOR.split(data)
    lines = accumulate((part.count(b"\n") for part in parts), initial=1)
    return list(zip(lines, parts, strict=False))


def read_properties(data: bytes, folder: bytes, out: Collector, line: int = 1) -> None:
    """Reads .properties that start at `line` into keys below `folder`. It tries UTF-8 first."""
    if junk := _NOT_PROPERTIES.search(data):
        what = "binary data" if junk[0] == b"\0" else "an unresolved merge conflict"
        out.reject(data.count(b"\n", 0, junk.start()) + line, f"not a .properties file: {what}")
        return
    try:
        text, bom = data.decode(), BOM.decode()
    except UnicodeDecodeError:
        text, bom = data.decode("latin-1"), BOM.decode("latin-1")
    for number, logical in _logical_lines(text, line, bom):
        try:
            element = next(javaproperties.parse(logical), None)
            if isinstance(element, javaproperties.KeyValue):
                name = element.key.encode()
                out.charge(len(folder), number)
                if not element.key.isprintable():
                    out.warn_of_invisible(number, element.key)
                out.add_assignment(folder, name, element.value.encode(), number)
        except (javaproperties.InvalidUEscapeError, UnicodeEncodeError):
            out.reject(number, "invalid \\u escape; write a backslash as \\\\", logical.encode())


def _logical_lines(text: str, first: int, bom: str) -> Iterator[tuple[int, str]]:
    """Joins continued lines, for which the parser needs quadratic time. Leaves out comments."""
    parts: list[str] = []
    boms = re.compile(f"^(?:{bom})++")
    for number, line in enumerate(chain(io.StringIO(text, newline=None), [""]), first):
        if bom in line and not parts:
            line = boms.sub("", line)
        line = line.removesuffix("\n").lstrip(" \t\f")
        if not parts and line[:1] in ("", "#", "!"):
            continue
        final_backslashes = len(line) - len(line.rstrip("\\"))
        if final_backslashes % 2:  # the last one is not escaped, so the line continues
            parts.append(line[:-1])
        else:
            yield number - len(parts), "".join([*parts, line])
            parts = []


def encode_env(
    records: Iterable[Record], prefix: bytes, allow: Iterable[str], keep_names: bool
) -> bytes:
    """Encodes the variables that `kvnode exec` would set. Errors: PipelineError."""
    try:
        variables = as_variables(
            prefix, ((record.key, record.value) for record in records), allow, keep_names
        )
    except CallerError as error:
        raise PipelineError(str(error)) from None
    for name in variables:
        if not re.fullmatch(rb"\w+", name):  # a shell would run the line as a command
            raise PipelineError(
                f"a shell can't set {name.decode()}; use `kvnode exec`, or --exclude its key"
            )
    return b"".join(b"%s=%s\n" % (name, _quote(name, value)) for name, value in variables.items())


def _quote(name: bytes, value: bytes) -> bytes:
    """Quotes a value so that a shell and the parser of .env both read it back.

    Single quotes are best, because a shell expands nothing in them. But they can't hold a single
    quote, and the parser treats a doubled or final backslash as an escape. Double quotes can hold
    those, but there a shell expands $ and `. A value with both kinds is refused.
    """
    if re.fullmatch(rb"[\w@%+=:,./-]*", value):
        return value
    if not re.search(rb"'|\\\\|\\\Z", value):
        return b"'%s'" % value
    if not re.search(rb"[$`]", value):
        return b'"%s"' % re.sub(rb'["\\]', rb"\\\g<0>", value)
    raise PipelineError(
        f"the value of {name.decode()} has $ or ` as well as a quote or a backslash, and readers "
        "of env files disagree about that; use `kvnode exec`, or --exclude its key"
    )


def encode_properties(records: Iterable[Record], prefix: bytes) -> bytes:
    """Encodes records in ASCII. The name a/b becomes a.b. Errors: PipelineError."""
    keys: dict[bytes, bytes] = {}
    lines = []
    for record in records:
        key = record.key
        name = key.removeprefix(prefix).lstrip(b"/").replace(b"/", b".")
        if not name:
            raise PipelineError(f"the key {printable(key)} has no name; --exclude it")
        first_key = keys.setdefault(name, key)
        if first_key != key:
            raise PipelineError(
                f"{printable(first_key)} and {printable(key)} would both be the "
                f"property {printable(name)}; --exclude one of them"
            )
        try:
            lines.append(javaproperties.join_key_value(name.decode(), record.value.decode()))
        except UnicodeDecodeError:
            raise PipelineError(
                f"the key {printable(key)} or its value is not UTF-8; --exclude it"
            ) from None
    return "".join(f"{line}\n" for line in lines).encode()

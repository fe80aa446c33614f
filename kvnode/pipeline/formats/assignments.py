"""Reads the formats with one assignment per line: .env and Java's .properties.

Names and values are stored as written. `${X}` is not expanded, and dots stay dots.
"""

from __future__ import annotations

import io
import re

import javaproperties
from dotenv.parser import parse_stream

from kvnode.pipeline.collector import Collector

_NOT_PROPERTIES = re.compile(rb"\0|^<{7} ", re.MULTILINE)
"""The parser accepts any bytes, and would make keys of these."""


def read_env(data: bytes, folder: bytes, out: Collector) -> None:
    """Reads a .env file into keys below `folder`. Bytes that are not UTF-8 stay as they are."""
    def encode(text: str) -> bytes:
        return text.encode(errors="surrogateescape")

    for binding in parse_stream(io.StringIO(data.decode(errors="surrogateescape"))):
        text, line = binding.original
        line += text.removesuffix(text.lstrip()).count("\n")    # it includes earlier blank lines
        if binding.key is not None and binding.value is not None:
            out.add(folder + encode(binding.key), encode(binding.value), line)
        elif binding.error or binding.key is not None:
            out.reject(line, "expected NAME=VALUE; check the = and the quotes", encode(text))


def read_properties(data: bytes, folder: bytes, out: Collector) -> None:
    """Reads a .properties file into keys below `folder`. Like Java, it tries UTF-8 first."""
    if junk := _NOT_PROPERTIES.search(data):
        what = "binary data" if junk[0] == b"\0" else "an unresolved merge conflict"
        out.reject(data.count(b"\n", 0, junk.start()) + 1, f"not a .properties file: {what}")
        return
    try:
        text = data.decode()
    except UnicodeDecodeError:
        text = data.decode("latin-1")
    stream = io.StringIO(text, newline=None)
    text = stream.getvalue()
    start, line = 0, 1
    while start < len(text):
        try:
            # An error ends a parser, so each element gets its own.
            element = next(javaproperties.parse(stream))
            if isinstance(element, javaproperties.KeyValue):
                name = element.key.encode()
                out.add(name and folder + name, element.value.encode(), line)
        except (javaproperties.InvalidUEscapeError, UnicodeEncodeError):
            out.reject(line, "invalid \\u escape; write a backslash as \\\\",
                       text[start : stream.tell()].encode())
        line += text.count("\n", start, stream.tell())
        start = stream.tell()

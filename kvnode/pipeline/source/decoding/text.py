"""Decodes a file. A byte order mark selects UTF-8 or UTF-16, and nothing is guessed."""

import codecs
import re
from collections.abc import Iterable, Iterator
from io import StringIO
from itertools import chain

from kvnode.pipeline.errors import OptionError
from kvnode.pipeline.formats.reading import FormatError, line_at

LINE_CHARACTERS_DEFAULT = 16 << 20
_START_CHARACTERS = 256 << 10
_BY_MARK = {
    codecs.BOM_UTF8: "UTF-8",
    codecs.BOM_UTF16_LE: "UTF-16LE",
    codecs.BOM_UTF16_BE: "UTF-16BE",
}
_NOT_FOR_FILES = "idna", "punycode", "raw-unicode-escape", "unicode-escape", "undefined"


def check_encoding(name: str) -> None:
    """Raises OptionError unless Python knows `name` as an encoding of text files."""
    try:
        "a".encode(name)
        if codecs.lookup(name).name not in _NOT_FOR_FILES:
            return
    except LookupError, ValueError:
        pass
    raise OptionError(f"unknown encoding {name!a}; give a name such as --encoding windows-1252")


class Text:
    """The text of a file, which is decoded as far as it is read. Errors of all: FormatError.

    encoding: that of a file without a byte order mark, or None if its format allows only UTF-8.
    start: the beginning of the text, which shows its format.
    """

    def __init__(
        self,
        start: bytes,
        rest: Iterable[bytes] = (),
        encoding: str | None = None,
        line_characters_max: int = LINE_CHARACTERS_DEFAULT,
    ) -> None:
        self._remedy = "save the file as UTF-8"
        mark = next(filter(start.startswith, _BY_MARK), b"")
        if encoding and not mark:
            self._remedy += ", or name its encoding, as in --encoding windows-1252"
        self._line_max = line_characters_max
        self._peeked = ""
        blocks = chain([start[len(mark) :]], rest)
        self._blocks = self._decode(blocks, _BY_MARK.get(mark, encoding or "UTF-8"))
        self.start = self.peek(_START_CHARACTERS)

    def peek(self, size: int | None = None) -> str:
        """Returns at least the first `size` characters, if there are as many, or else all."""
        blocks = [self._peeked]
        length = len(self._peeked)
        while (size is None or length < size) and (block := next(self._blocks, None)) is not None:
            blocks.append(block)
            length += len(block)
        self._peeked = "".join(blocks)
        return self._peeked

    def first_line(self) -> str:
        """Returns a beginning that has the whole first line, unless that is too long."""
        return self.start if "\n" in self.start.strip() else self.peek(self._line_max)

    def lines(self) -> Iterator[str]:
        """Yields the lines with their ends. Call it once, and don't peek after it."""
        return chain.from_iterable(self._line_lists())

    def _line_lists(self) -> Iterator[list[str]]:
        pending: list[str] = []  # the last line so far, which may continue
        count = 0
        for block in chain([self._peeked], self._blocks, [None]):
            pending.append(block or "")
            has_end = block is None or "\n" in block or "\r" in block
            if has_end or sum(map(len, pending)) > self._line_max:
                lines = StringIO("".join(pending), newline="").readlines()
                if len(longest := max(lines, key=len, default="")) > self._line_max:
                    reason = f"this line has more than {self._line_max:,} characters; split it"
                    raise FormatError(count + lines.index(longest) + 1, reason)
                pending = [] if block is None else [lines.pop()]
                count += len(lines)
                yield lines

    def _decode(self, blocks: Iterable[bytes], encoding: str) -> Iterator[str]:
        decoder = codecs.getincrementaldecoder(encoding)()
        is_legacy = not codecs.lookup(encoding).name.startswith("utf")
        line = 1
        for block in chain(blocks, [None]):
            try:
                text = decoder.decode(block or b"", final=block is None)
            except UnicodeError as error:
                data, position = getattr(error, "object", b""), getattr(error, "start", 0)
                line += line_at(data[:position].decode(encoding, "ignore")) - 1
                if re.search(rb"[\x01-\x08\x0e-\x19]", data) and "16" not in encoding:
                    raise FormatError(line, "binary data in an unknown format") from None
                raise FormatError(line, f"not {encoding} text; {self._remedy}") from None
            if "\0" in text:
                raise FormatError(
                    line + line_at(text, text.index("\0")) - 1,
                    "not UTF-8 text: it has a zero byte, like binary data, UTF-32, or UTF-16 "
                    "without a byte order mark; save the file as UTF-8",
                )
            if is_legacy and (mark := re.search(rb"[\r\n]\xef\xbb\xbf", block or b"")):
                raise FormatError(
                    line + line_at(mark.string[: mark.end()].decode(encoding, "ignore")) - 1,
                    f"a byte order mark starts UTF-8 inside {encoding}; save the file as UTF-8",
                )
            line += line_at(text) - 1
            yield text

r"""How the console and `kvnode ls` spell a key: as readable text that loses no byte.

A backslash is doubled. Whatever a reader could not see is written as \xNN for each byte:
  - bytes that are not UTF-8, and characters that are blank or have no width;
  - a space, unless it stands alone between two other characters;
  - accents that are not in Unicode's usual form, NFC. They look exactly like those that are.

The slash never changes, and each part between slashes is spelled by itself. So a name can be split
into folders.
"""

import re
from typing import NewType
from unicodedata import combining, is_normalized

Key = NewType("Key", bytes)
"""In the console, such a parameter arrives as a name. Other bytes travel as base64."""

_UNSEEN = re.compile(
    r"(?<![^/ ]) | (?![^/ ])"
    # Python calls these printable: fillers, variation selectors and blank symbols.
    r"|[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\ufe00-\ufe0f\uffa0\ufffc"
    r"\U00016fe4\U0001d159\U000e0100-\U000e01ef]"
)


def name_of(key: bytes) -> str:
    """Returns the name of a key."""
    text = key.replace(b"\\", b"\\\\").decode(errors="surrogateescape")
    if not (text.isprintable() and is_normalized("NFC", text)):
        text = "/".join(map(_spell_part, text.split("/")))
    return _UNSEEN.sub(lambda match: _escaped(match[0]), text)


def key_of(name: str) -> Key:
    """Returns the key for a name. A backslash that starts no escape stands for itself."""

    def unescape(escape: re.Match[bytes]) -> bytes:
        return bytes([int(escape[1], 16)]) if escape[1] else b"\\"

    return Key(
        re.sub(rb"\\(?:\\|x([0-9a-fA-F]{2}))", unescape, name.encode(errors="surrogateescape"))
    )


def _spell_part(part: str) -> str:
    is_usual = is_normalized("NFC", part)

    def is_seen(before: str, char: str) -> bool:
        if is_usual or char.isascii():
            return char.isprintable()
        return char.isprintable() and not combining(char) and is_normalized("NFC", before + char)

    return "".join(
        char if is_seen(before, char) else _escaped(char)
        for before, char in zip(" " + part, part, strict=False)
    )


def _escaped(char: str) -> str:
    return "".join(rf"\x{byte:02x}" for byte in char.encode(errors="surrogateescape"))

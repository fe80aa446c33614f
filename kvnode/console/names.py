r"""How the page spells a key: as text that a person can read and type, and that loses no byte.

A backslash is doubled. A byte that is not part of a printable UTF-8 character is written as \xNN.
The slash never changes, so the page can split a name into folders.
"""

from __future__ import annotations

import re
from typing import NewType

Key = NewType("Key", bytes)
"""A parameter of this type arrives as a name. Other bytes, such as values, travel as base64."""


def name_of(key: bytes) -> str:
    """Returns the name of a key."""
    text = key.replace(b"\\", b"\\\\").decode(errors="backslashreplace")
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else "".join(rf"\x{n:02x}" for n in char.encode())
                   for char in text)


def key_of(name: str) -> Key:
    """Returns the key for a name. A backslash that starts no escape stands for itself."""
    return Key(re.sub(rb"\\(?:\\|x([0-9a-fA-F]{2}))",
                      lambda found: bytes([int(found[1], 16)]) if found[1] else b"\\",
                      name.encode()))

"""Finds the names that are different keys, but that programs take for one setting.

`db.port`, `db/port` and `DB_PORT` are all the variable DB_PORT, so `exec` refuses two of them.
Spring also ignores the case, hyphens and underscores: its `max-pool` is `maxPool`.
"""

import re
from collections.abc import Collection
from string import punctuation

from kvnode.pipeline.source.outline import INDEX
from kvnode.sidecar.variables import variable_name

_BETWEEN_WORDS = re.compile(rb"(?<=[a-z0-9])[-_](?=[a-z])")
_SEPARATORS = f" {punctuation}".encode()

Reading = tuple[str, bytes]
"""A kind of program, and the name that it sees."""


def setting_of(name: bytes) -> bytes:
    """Returns a name below the prefix without Spring's index, because a list is one setting."""
    return INDEX.split(name, maxsplit=1)[0] if b"[" in name else name


def readings_of(setting: bytes) -> tuple[Reading, Reading]:
    """Two spellings are one setting if they have a reading in common."""
    for_spring = _BETWEEN_WORDS.sub(b"", setting.lower()).replace(b"/", b".")
    return ("variable", variable_name(setting)), ("Spring", for_spring)


def may_be_alike(settings: Collection[bytes]) -> bool:
    """Returns whether two settings have the same letters. It is far faster than the readings."""
    return len(set(map(letters_of, settings))) < len(settings)


def letters_of(name: bytes) -> bytes:
    """Returns what all spellings of a name have in common."""
    return name.translate(None, _SEPARATORS).lower()

"""The rules for keys: which ones belong to a target, and how they are printed."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from kvnode.client.messages import Data, as_bytes
from kvnode.pipeline.errors import OptionError, one_line


def key_below(prefix: bytes, name: bytes) -> bytes:
    """Returns the key for a name in a source. `prefix` is empty or ends with a slash.

    Below /a/, the names b, /b and /a/b all mean /a/b.
    """
    if not prefix or name[:1] != b"/":
        return prefix + name
    return name if name.startswith(prefix) else prefix + name[1:]


def printable(data: bytes) -> str:
    """Returns bytes as one line of text. It escapes whatever a terminal would hide or obey."""
    return one_line(data.replace(b"\\", b"\\\\").decode(errors="backslashreplace"))


class Exclusions:
    """The keys that the patterns of --exclude match: `key in exclusions`.

    A pattern is a name below the prefix. `*` and `**` match any text, including slashes. A pattern
    also matches everything below the folder that it names.
    """

    def __init__(self, prefix: bytes, patterns: Data | Iterable[Data]) -> None:
        if isinstance(patterns, Data):
            patterns = [patterns]
        self.as_given = [*map(as_bytes, patterns)]
        self.patterns: list[list[bytes]] = []
        """Patterns for whole keys, each as the literal parts between its wildcards."""
        for pattern in self.as_given:
            if not pattern or re.search(rb"[?\[{]", pattern):
                raise OptionError(
                    f'cannot exclude "{printable(pattern)}": a pattern must not be '
                    "empty, and * is its only wildcard"
                )
            if pattern.startswith((b"./", b"!")) or pattern != pattern.strip():
                raise OptionError(
                    f'cannot exclude "{printable(pattern)}": write a name below '
                    "the prefix, without ./ or ! before it or spaces around it"
                )
            names = _spellings(key_below(prefix, pattern).removeprefix(prefix))
            if pattern.startswith(prefix) and key_below(prefix, pattern) != pattern:
                names += _spellings(pattern.removeprefix(prefix))  # below a/, a/b may mean b
            for name in names:
                first, *rest = re.split(rb"\*+", name)
                self.patterns.append([prefix + first, *rest])
        choices = (b".*".join(map(re.escape, parts)) for parts in self.patterns)
        self._match = re.compile(b"|".join(choices), re.DOTALL).fullmatch

    def __contains__(self, key: bytes) -> bool:
        return self._match(key) is not None


def _spellings(pattern: bytes) -> list[bytes]:
    """Expands the folder rules of a pattern into patterns with plain wildcards."""
    before, any_folders, after = pattern.partition(b"**/")
    if any_folders:  # as in git, this also matches no folder at all
        return [before + middle + rest for middle in (b"", b"*/") for rest in _spellings(after)]
    if not pattern or pattern.endswith((b"/", b"*")):
        return [pattern + b"*"]
    return [pattern, pattern + b"/*"]


def common_length(first: Sequence[object], second: Sequence[object]) -> int:
    """Returns the length of the longest start that both sequences share."""
    for index, (one, other) in enumerate(zip(first, second, strict=False)):
        if one != other:
            return index
    return min(len(first), len(second))


def common_folder(first: bytes, last: bytes) -> bytes:
    """Returns the deepest folder that holds both keys, or b"" if there is none."""
    common = first[: common_length(first, last)]
    return common[: common.rfind(b"/") + 1]

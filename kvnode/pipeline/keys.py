"""The rules for keys: which ones belong to a target prefix, and how they are printed."""

import re
from collections.abc import Iterable, Sequence
from typing import Self

from kvnode.client.messages import Data, as_bytes
from kvnode.client.recipes.key_codec import key_below as key_below
from kvnode.pipeline.errors import OptionError, one_line
from kvnode.pipeline.pattern_limits import with_time_limit
from kvnode.pipeline.selection import OPTIONAL

_DECEPTIVE = re.compile(
    r"""
    [\u034f\u115f\u1160\u17b4\u17b5\u2800\u3164\uffa0]    # blank, although Python prints them
    | [\u180b-\u180f\ufe00-\ufe0f\U000e0100-\U000e01ef]   # variation selectors
    | (?<=[A-Za-z])[\u0300-\u052f]   # a separate accent, or Greek or Cyrillic in a Latin word
    | [\u0370-\u052f](?=[A-Za-z])
    """,
    re.VERBOSE,
)
"""Characters with which two different texts look the same in a review."""


def printable(data: bytes) -> str:
    """Returns bytes as one line of text. It escapes whatever a terminal would hide or interpret."""
    text = data.replace(b"\\", b"\\\\").decode(errors="backslashreplace")
    if not text.isascii():
        text = _DECEPTIVE.sub(lambda match: ascii(match[0])[1:-1], text)
    return one_line(text)


def _without_case(text: bytes) -> bytes:
    if text.isascii():
        return text.lower()
    return text.decode(errors="surrogateescape").casefold().encode(errors="surrogateescape")


def _matches(parts: list[bytes], key: bytes) -> bool:
    """Returns whether a key consists of the parts, with any text between them.

    The first occurrence of a part leaves the most room for the others. So unlike a regular
    expression, this never backtracks.
    """
    if len(parts) == 1:
        return key == parts[0]
    if not key.startswith(parts[0]):
        return False
    start = len(parts[0])
    for part in parts[1:-1]:
        found = key.find(part, start)
        if found < 0:
            return False
        start = found + len(part)
    return key.endswith(parts[-1], start)


def as_patterns(patterns: Data | Iterable[Data]) -> tuple[bytes, ...]:
    """Converts an argument that is one pattern, or several."""
    return tuple(map(as_bytes, [patterns] if isinstance(patterns, Data) else patterns))


def as_optional(pattern: bytes) -> bytes:
    """Returns a pattern that need not match."""
    return OPTIONAL.encode() + pattern.removeprefix(OPTIONAL.encode())


class KeyPatterns:
    """The keys that some patterns match: `key in patterns`. Errors: OptionError.

    A pattern is a name below the prefix. `*` and `**` match any text, including slashes. A pattern
    that ends with a slash matches everything in that folder.

    bare: the given patterns, without OPTIONAL.
    unmatched: each required one that `note_match` has seen no key for, with the starts of its keys.
    """

    _NAME_ENDINGS: tuple[bytes, ...] = (b"",)

    def __init__(self, prefix: bytes, patterns: Data | Iterable[Data]) -> None:
        self.prefix = prefix
        self.bare: list[bytes] = []
        self.unmatched: dict[bytes, set[bytes]] = {}
        self.patterns: list[list[bytes]] = []
        """Patterns for whole keys, each as the literal parts between its wildcards."""
        self._origins: list[bytes] = []  # for each of `patterns`, the given one that it is from
        for given in as_patterns(patterns):
            pattern = given.removeprefix(OPTIONAL.encode())
            if not pattern or re.search(rb"[?\[{]", pattern):
                raise OptionError(
                    f'cannot match "{printable(pattern)}": a pattern must not be '
                    "empty, and * is its only wildcard"
                )
            if pattern.startswith((b"./", b"!")) or pattern != pattern.strip():
                raise OptionError(
                    f'cannot match "{printable(pattern)}": write a name below '
                    "the prefix, without ./ or ! before it or spaces around it"
                )
            names = (re.split(rb"\*+", name) for name in self._names(prefix, pattern))
            own = [[prefix + first, *rest] for first, *rest in names]
            if pattern not in self.bare:
                self.patterns += own
                self._origins += [pattern] * len(own)
                self.bare.append(pattern)
            if pattern == given:
                self.unmatched[pattern] = {parts[0] for parts in own}
        self._starts = tuple({parts[0] for parts in self.patterns})  # they rule out most keys
        self._matching = with_time_limit(self._find_matching, "the patterns of keys")

    def __contains__(self, key: bytes) -> bool:
        """Errors: PipelineError if the patterns take too long."""
        return key.startswith(self._starts) and bool(self._matching(key))

    def note_match(self, key: bytes) -> None:
        """Records that the patterns which match this key select something."""
        if self.unmatched and key.startswith(self._starts):
            for pattern in self._matching(key):
                self.note_pattern(pattern)

    def note_pattern(self, pattern: bytes) -> None:
        """Records that one of the `bare` patterns selects something."""
        self.unmatched.pop(pattern, None)

    def _find_matching(self, key: bytes) -> list[bytes]:
        pairs = zip(self._origins, self.patterns, strict=True)
        return [origin for origin, parts in pairs if _matches(parts, key)]

    def _names(self, prefix: bytes, pattern: bytes) -> list[bytes]:
        return self._spellings(key_below(prefix, pattern).removeprefix(prefix))

    def _spellings(self, pattern: bytes) -> list[bytes]:
        """Expands the folder rules of a pattern into patterns with plain wildcards."""
        before, any_folders, after = pattern.partition(b"**/")
        if any_folders:  # as in git, this also matches no folder at all
            rests = self._spellings(after)
            return [before + middle + rest for middle in (b"", b"*/") for rest in rests]
        if not pattern or pattern.endswith((b"/", b"*")):
            return [pattern + b"*"]
        return [pattern + ending for ending in self._NAME_ENDINGS]


class Exclusions(KeyPatterns):
    """The keys of --exclude. A name also stands for a folder: team matches team/a too.

    Matching more is the safer mistake here, because a prune deletes the keys that are not matched.
    """

    _NAME_ENDINGS = (b"", b"/*")

    def __init__(self, prefix: bytes, patterns: Data | Iterable[Data]) -> None:
        super().__init__(prefix, patterns)
        self._caseless = [[*map(_without_case, parts)] for parts in self.patterns]
        self._caseless_starts = tuple({parts[0] for parts in self._caseless})
        self._matching_caseless = with_time_limit(self._find_caseless, "the patterns of keys")

    @classmethod
    def optional(cls, prefix: bytes, patterns: Iterable[bytes]) -> Self:
        """Returns `bare` patterns that need not match."""
        return cls(prefix, map(as_optional, patterns))

    def holds_back(self, key: bytes) -> bool:
        """Like `in`, for a key that would otherwise be written, deleted or shown. Notes a match.

        Errors: OptionError if a pattern misses the key only by case, as *password* does
        DB_PASSWORD. PipelineError if the patterns take too long.
        """
        caseless = _without_case(key)
        near = caseless.startswith(self._caseless_starts) and self._matching_caseless(caseless)
        if not near:
            return False
        if key not in self:
            raise OptionError(
                f"the pattern to exclude '{printable(near)}' misses the key {printable(key)} only "
                "by case; add a pattern with the key's spelling, or rename the key"
            )
        self.note_match(key)
        return True

    def relative_to(self, prefix: bytes) -> list[bytes]:
        """Returns patterns that match the same keys below another prefix, and need not match.

        One level further down, in db/, the pattern db/pw becomes pw, and db becomes *.
        """
        rests = {tuple(parts) for parts in self.patterns}
        for byte in (prefix[index : index + 1] for index in range(len(prefix))):
            at_wildcard = {rest for rest in rests if not rest[0] and rest[1:]}
            literals = rests | {rest[1:] for rest in at_wildcard}
            advanced = {(first[1:], *others) for first, *others in literals if first[:1] == byte}
            rests = at_wildcard | advanced
        names = {b"*".join(rest) for rest in rests} - {b""}
        folders_of_names = {name + b"/*" for name in names}  # a name stands for its folder too
        return [*map(as_optional, sorted(names - folders_of_names))]

    def _find_caseless(self, key: bytes) -> bytes:
        pairs = zip(self._origins, self._caseless, strict=True)
        return next((origin for origin, parts in pairs if _matches(parts, key)), b"")

    def _names(self, prefix: bytes, pattern: bytes) -> list[bytes]:
        names = super()._names(prefix, pattern)
        if pattern.startswith(prefix) and key_below(prefix, pattern) != pattern:
            names += self._spellings(pattern.removeprefix(prefix))  # below a/, a/b may mean b
        return names


def common_length(first: Sequence[object], second: Sequence[object]) -> int:
    """Returns the length of the longest start that both sequences share."""
    for index, (left, right) in enumerate(zip(first, second, strict=False)):
        if left != right:
            return index
    return min(len(first), len(second))


def common_folder(first: bytes, last: bytes) -> bytes:
    """Returns the deepest folder that holds both keys, or b"" if there is none."""
    common = first[: common_length(first, last)]
    return common[: common.rfind(b"/") + 1]

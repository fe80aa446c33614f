"""Converts between a place in a tree with its value, and a key with its value and metadata.

`db: {port: 5432}` is the key db/port below the prefix, with the value 5432. A stored value is the
text that its author wrote, so its type comes from the key's metadata (key_types), or else is
guessed. A guess gives it a type only if an import of the result would write the same bytes again.
So 5432 is a number, but the version 1.10 is text: as a number, it would come back as 1.1.
YAML_WORDS are the exception, because a program would take the text "False" for true.

The list hosts: [a, b] can be stored in three forms:

    json        one key, hosts, with the value ["a","b"]
    numbered    the keys hosts/0 and hosts/1
    padded      the same, with leading zeros in a longer list: hosts/00 to hosts/10

An *exact* codec leaves nothing to guess. Each value is JSON, and each name is escaped as in JSON
Pointer (RFC 6901): {"a/b": "1"} is the key a~1b with the value "1", including the quotes.
An ordinary put may later add a value that is not JSON. That is read as text.
"""

import json
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import NamedTuple, Protocol

from kvnode.client.recipes.key_types import (
    BINARY,
    CONTINUED,
    ESCAPED,
    EXACT,
    GUESS,
    ITEM,
    JSON,
    NAME,
    ROOTED,
    TEXT,
    UNQUOTED,
    UNQUOTED_NAME,
    KeyType,
    key_type,
    runs_for,
    with_checksum,
)
from kvnode.client.recipes.spellings import YAML_WORDS, is_json, is_list, is_literal, spelling_of

LIST_FORMS = "json", "numbered", "padded"
_GUESSED_STARTS = frozenset(b"-0123456789[{~tTfFnN")
"""A reader takes a value with any other first byte for text."""
_may_be_guessed = re.compile(rb"[-0-9\[{~]|(?i:true|false|null)\Z").match
"""It rules out most texts, much faster than the full tests."""
_SLASH = ord("/")
_PLAIN_ROLES = NAME + ITEM + UNQUOTED_NAME
"""The roles of a part that is a whole name as it stands."""
_BARE_TILDE = re.compile(rb"~(?![01])")


class Entry(Protocol):
    """A key with its value and its metadata."""

    key: bytes
    value: bytes
    metadata: bytes


class Path(NamedTuple):
    """A place in a tree. Two paths have the same key if they have the same parts.

    parts: what stands between the slashes of the key, below the prefix.
    roles: a letter of key_types' LEVELS for each part, in the same order as the parts.
    """

    parts: tuple[bytes, ...] = ()
    roles: str = ""


Steps = tuple[tuple[bytes, ...], str]
"""The names on the way to a key, and the role of each."""

TOP = Path()
_new_path = partial(tuple.__new__, Path)  # it takes half as long as Path(...)


@dataclass(slots=True)
class Value:
    """What a tree has at a path.

    kind: a KIND of key_types, except GUESS and EXACT.
    runs: the RUNS of a value in JSON.
    """

    kind: str
    data: bytes
    runs: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Codec:
    """The way in which a tree is stored. For reading, a key's metadata overrules the options.

    prefix: it is empty, or ends with a slash.
    lists: one of LIST_FORMS.
    """

    prefix: bytes
    exact: bool = False
    lists: str = "json"

    def child(
        self, path: Path, name: bytes, is_unquoted: bool = False, is_folder: bool = False
    ) -> Path:
        """Returns the path of a map's entry.

        is_unquoted: the name has a type in YAML, as 80 does without quotes.
        is_folder: the entry has keys below it. Its name may then be the prefix itself.
        """
        role = UNQUOTED_NAME if is_unquoted else NAME
        if self.exact:
            part = escape_name(name)
            return _new_path(
                ((*path.parts, part), path.roles + (role if part == name else ESCAPED))
            )
        if name and _SLASH not in name:
            return _new_path((path.parts + (name,), path.roles + role))  # noqa: RUF005
        if not path.parts and name[:1] in (b"", b"/"):
            if is_folder and key_below(self.prefix, name + b"/") == self.prefix:
                return TOP
            relative = key_below(self.prefix, name).removeprefix(self.prefix)
            if name in (b"/" + relative, self.prefix) and name:
                role = ROOTED
            name = relative
        parts = name.split(b"/")
        return Path((*path.parts, *parts), path.roles + role.ljust(len(parts), CONTINUED))

    def items(self, path: Path, count: int) -> list[Path]:
        """Returns the paths of a numbered list's items."""
        roles = path.roles + ITEM
        return [Path((*path.parts, name.encode()), roles) for name in self._item_names(count)]

    def is_numbered(self, names: Collection[str]) -> bool:
        """Returns whether a folder with these names is a list, even without metadata."""
        if self.lists == "json" or not names or not all(map(str.isdigit, names)):
            return False
        return set(names) == set(self._item_names(len(names)))

    def _item_names(self, count: int) -> list[str]:
        """Padded numbers sort as the items do."""
        width = len(str(count - 1)) if self.lists == "padded" else 0
        return [str(number).zfill(width) for number in range(count)]

    def key(self, path: Path) -> bytes:
        """Returns the whole key of a path."""
        return self.prefix + b"/".join(path.parts)

    def path_of(self, key: bytes, metadata: bytes = b"") -> Path:
        """Returns the path of a key below the prefix."""
        parts = key[len(self.prefix) :].split(b"/")
        roles = (ESCAPED if self.exact else NAME) * len(parts)
        if metadata:
            recorded = key_type(metadata).levels[: len(parts)]
            roles = roles[len(recorded) :] + recorded[::-1]
        return _new_path((tuple(parts), roles))

    def steps(self, path: Path) -> Steps:
        """Returns the names on the way to a path as their author wrote them, and their roles."""
        if not path.roles.strip(_PLAIN_ROLES):
            return path
        names: list[bytes] = []
        roles = ""
        for part, role in zip(path.parts, path.roles, strict=True):
            if role == CONTINUED and names:
                names[-1] += b"/" + part
                continue
            if role == ESCAPED:
                names.append(unescape_name(part))
            elif role == ROOTED and not names and self._keeps_key_with_slash(path):
                names.append(b"/" + part)
            else:
                names.append(part)
            roles += role
        return tuple(names), roles

    def names(self, path: Path) -> list[bytes]:
        """Returns the names of `steps`."""
        return [*self.steps(path)[0]]

    def _keeps_key_with_slash(self, path: Path) -> bool:
        """After a copy to another prefix, a name that starts with a slash may mean another key."""
        return key_below(self.prefix, b"/" + b"/".join(path.parts)) == self.key(path)

    def encode(
        self, path: Path, kind: str, data: bytes, runs: tuple[int, ...] = ()
    ) -> tuple[bytes, bytes, bytes]:
        """Returns the key, the value and the metadata for the fields of a `Value`.

        kind: it may also be GUESS for text without quotes, as in an env file. UNQUOTED stands for
            any scalar without quotes. An exact codec takes only JSON.
        """
        if self.exact:
            kind = EXACT
        elif kind == UNQUOTED:
            text = data.decode()
            kind = GUESS if is_literal(text) else spelling_of(text).kind
        parts, roles = path
        needs_metadata = kind != GUESS or roles.strip(NAME)
        metadata = _encoded(kind, roles[::-1], runs) if needs_metadata else b""
        if runs:
            metadata = with_checksum(metadata, data)
        return self.prefix + b"/".join(parts), data, metadata

    def decode(self, entry: Entry) -> tuple[Path, Value]:
        """Reverses `encode`. Errors: ValueError with the reason why no tree has this key."""
        path = self.path_of(entry.key, entry.metadata)
        if entry.metadata:
            kind, _, runs = key_type(entry.metadata)
            runs = runs and runs_for(entry.metadata, entry.value)
        else:
            kind, runs = EXACT if self.exact else GUESS, ()
            if self.exact and _BARE_TILDE.search(entry.key, len(self.prefix)):
                raise ValueError("an exact name has ~0 in place of ~")
        if not (path.parts[0] or self.exact or kind == EXACT or self._may_start_empty(path)):
            raise ValueError("the name after the prefix is empty")
        return path, Value(self._kind_to_read(kind, entry.value), entry.value, runs)

    def _may_start_empty(self, path: Path) -> bool:
        """Only without a prefix, an import reads an empty name back: /a is {"": {"a": ...}}."""
        return path.roles[0] == ROOTED or (not self.prefix and len(path.parts) > 1)

    def _kind_to_read(self, recorded: str, data: bytes) -> str:
        """A recorded kind holds only if the value fits it. Errors: UnicodeDecodeError."""
        if recorded == GUESS:
            return _guessed_kind(data, self.lists)
        if recorded in (BINARY, TEXT):
            return recorded
        if recorded in (JSON, EXACT):
            return JSON if is_json(data) else TEXT
        return recorded if spelling_of(data.decode()).kind == recorded else TEXT

    def as_text(self, entry: Entry) -> tuple[bytes, bytes]:
        """Returns a key and its value for a reader without types: without escapes and quotes."""
        key, value = entry.key, entry.value
        if not (self.exact or (entry.metadata and key_type(entry.metadata).kind == EXACT)):
            return key, value
        if value.lstrip().startswith(b'"') and is_json(value):
            value = json.loads(value).encode()
        return self.prefix + b"/".join(self.names(self.path_of(key, entry.metadata))), value

    def seems_to_lack_exact(self, entries: Iterable[Entry]) -> bool:
        """Returns whether keys seem to come from an exact import, although this codec is not exact.

        At least half of the values must be JSON, which allows for ordinary puts after the import.
        That alone says little, because port = 5432 is the same after either import. So there must
        also be a text in quotes, or an escaped name. `entries` is read twice.
        """
        if self.exact:
            return False
        if not any(entry.value.startswith(b'"') or entry.key.count(b"~") for entry in entries):
            return False  # the usual case needs no parser
        has_sign = False
        json_count = text_count = 0
        for entry in entries:
            key, value = entry.key, entry.value
            if entry.metadata:
                text_count += key_type(entry.metadata).kind == TEXT
            elif is_json(value):
                json_count += 1
                has_sign |= value.startswith(b'"') or unescape_name(key) != key
            else:
                text_count += 1
        return has_sign and json_count >= text_count


def key_below(prefix: bytes, name: bytes) -> bytes:
    """Returns the key for a name in a source. `prefix` is empty or ends with a slash.

    Below /a/, the names b, /b and /a/b all mean /a/b.
    """
    if not prefix or name[:1] != b"/":
        return prefix + name
    return name if name.startswith(prefix) else prefix + name[1:]


def escape_name(name: bytes) -> bytes:
    """Returns a name as an exact codec writes it."""
    return name.replace(b"~", b"~0").replace(b"/", b"~1")


def unescape_name(name: bytes) -> bytes:
    """Reverses `escape_name`."""
    return name.replace(b"~1", b"/").replace(b"~0", b"~")


def needed_metadata(metadata: bytes, value: bytes) -> bytes:
    """Returns the part of the metadata that a reader needs for this value.

    The rest matters only after a later put. For example, the text hunter2 needs none, and the text
    123456 does. Another program's metadata is returned unchanged.
    """
    kind, levels, runs = key_type(metadata)
    if kind == GUESS:
        return metadata
    runs = runs and runs_for(metadata, value)
    try:
        is_guessed = kind in (TEXT, JSON) and not runs and _guessed_kind(value) == kind
    except UnicodeDecodeError:
        is_guessed = False
    return _encoded(GUESS if is_guessed else kind, levels, runs)


def _guessed_kind(data: bytes, lists: str = "json") -> str:
    """Returns the KIND of a value without metadata. Errors: UnicodeDecodeError."""
    if not (data and data[0] in _GUESSED_STARTS and _may_be_guessed(data)):
        return TEXT
    text = data.decode()
    if is_literal(text) or (lists == "json" and is_list(text)):
        return JSON
    return spelling_of(text).kind if text in YAML_WORDS else TEXT


@lru_cache(maxsize=1024)
def _encoded(kind: str, levels: str, runs: tuple[int, ...]) -> bytes:
    return KeyType(kind, levels, runs).encode()

"""Checks the finished records of settings, so that comments and overridden values don't count.

JSONL, tables and dumps are not checked. They may hold millions of keys that are no settings at all.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping

from kvnode.pipeline.formats.reading import FormatError
from kvnode.pipeline.keys import printable
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.problems import Problems
from kvnode.pipeline.spool import Spool
from kvnode.pipeline.warning_lines import WarningLines
from kvnode.sidecar.variables import variable_name

_CIPHER_MARKS = b"{cipher}", b"ENC[", b"ENC(", b"$ANSIBLE_VAULT;"
_ENCRYPTED = re.compile(rb"""(?:\A|["'])(?:\{cipher\}|ENC\[\w+,|ENC\(|\$ANSIBLE_VAULT;)""")
"""A value or a list's item from Spring Cloud Config, hiera-eyaml, Jasypt or Ansible Vault."""
ENCRYPTED_VALUE = (
    "this value is encrypted, as with Spring's {cipher}, and kvnode does not decrypt it; "
    "if your program does, add --allow-encrypted"
)
_WORDS_OF_DEFAULTS = {"base", "common", "default", "defaults", "values"}


def check_settings(
    records: Spool[Record], files: Collection[int], prefix: bytes, problems: Problems
) -> tuple[list[Record], list[str]]:
    """Returns the records of these files that are encrypted, and the warnings of collisions.

    `db.port: 1` and `db: {port: 2}` *collide*: they are two keys, so neither overrides the other,
    but both are the variable DB_PORT.
    """

    def pages() -> Iterator[tuple[list[Record], list[bytes]]]:
        for page in records.pages() if files else ():
            settings = [record for record in page if record.file in files]
            yield settings, [variable_name(record.key[len(prefix) :]) for record in settings]

    encrypted = []
    counts: Counter[int] = Counter()  # of the hashes of the names, which saves memory
    for page, names in pages():
        counts.update(map(hash, names))
        values = b"".join([record.value for record in page])
        if any(mark in values for mark in _CIPHER_MARKS):
            encrypted += [record for record in page if _ENCRYPTED.search(record.value)]
    warnings = WarningLines()
    first: dict[bytes, Record] = {}
    for page, names in pages() if len(counts) < counts.total() else ():
        for record, name in zip(page, names, strict=True):
            if counts[hash(name)] > 1 and first.setdefault(name, record) is not record:
                earlier, later = sorted(
                    (first[name], record), key=lambda r: (r.file, r.line, r.column)
                )
                warnings.add(
                    problems.place(later),
                    f"{printable(later.key)} collides with {printable(earlier.key)} from "
                    f"{problems.place(earlier)}: neither overrides the other, and `kvnode exec` "
                    "refuses two keys for one variable; if they are one setting, write both in "
                    "the same way",
                    kind="collision",
                )
    return encrypted, warnings.lines()


def check_order(
    overridden: Iterable[tuple[int, int]], names: Mapping[int, str], problems: Problems
) -> None:
    """Refuses a file that overrides another only because of how their names are sorted.

    A folder and a shell's * both list app-prod.yml before app.yml, whose defaults would then win.
    In a folder, the names must show that the order is meant. Named files may be in the user's own
    order, so they are refused only if their names show the opposite.

    names: the path of each file below its source folder, or "" if it was named.
    """
    for earlier, later in sorted(overridden):
        first, second = problems.paths[earlier], problems.paths[later]
        differing = zip(first.split("/"), second.split("/"), strict=False)
        a, b = next(((a, b) for a, b in differing if a != b), ("", ""))
        if a >= b or _is_numbered_before(a, b):
            continue
        advice = "name the files in order, with the defaults first"
        if first.removesuffix(names[earlier]) == second.removesuffix(names[later]):
            is_above = second.startswith(first.removesuffix(a) + b + "/")  # files precede folders
            is_meant = is_above or _is_more_general(a, b)
            advice += ", or number them"
        else:
            are_siblings = first.removesuffix(a) == second.removesuffix(b)
            is_meant = not (are_siblings and not names[earlier] and _is_more_general(b, a))
            advice += ". If this order is meant, write ./ before one of the paths"
        if not is_meant:
            reason = f"it would override {first}, because it is read later; {advice}"
            problems.add(later, FormatError(0, reason), is_fatal=True)


def _is_numbered_before(first: str, second: str) -> bool:
    """Returns whether two names first differ in a number, which is lower in `first`."""
    for a, b in zip(re.split("([0-9]+)", first), re.split("([0-9]+)", second), strict=False):
        if a != b:
            return a.isdecimal() and b.isdecimal() and int(a) < int(b)
    return False


def _is_more_general(first: str, second: str) -> bool:
    """Returns True for app.yml and app-prod.yml, and for base.yml and prod.yml."""
    a, b = (
        set(re.findall(r"[^\W_]+", re.sub(r"\.\w+$", "", name).lower())) - _WORDS_OF_DEFAULTS
        for name in (first, second)
    )
    return a < b

"""Checks the finished records of settings, so that comments and overridden values don't count.

JSONL, tables and dumps are not checked. They may hold millions of keys that are no settings at all.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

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


def check_order(overridden: Iterable[tuple[int, int]], problems: Problems) -> None:
    """Refuses general settings that override those of a profile, instead of the other way round.

    A folder and a shell's * both list app-prod.yml before app.yml. So the defaults in app.yml would
    replace the values for production.
    """
    for earlier, later in sorted(overridden):
        profile, base = problems.paths[earlier], problems.paths[later]
        is_listed = profile < base and profile.rpartition("/")[0] == base.rpartition("/")[0]
        if is_listed and re.match(re.escape(Path(base).stem) + "[-._]", Path(profile).stem):
            reason = (
                f"it would override {profile}, because it is read later; name the files in order, "
                "with the defaults first. If this order is meant, write ./ before one of the paths"
            )
            problems.add(later, FormatError(0, reason), is_fatal=True)

"""Warns of valid files and options that would give a wrong value, or lose one.

A warning does not guess at what the author meant. For example, `{{ name }}` in a value gets none,
because Grafana and Prometheus expect it. Each check must stay quiet on ordinary input, and
`python -m tools.real_trees` tries that.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable
from pathlib import Path

from kvnode.pipeline.errors import one_line, place
from kvnode.pipeline.source.collector import Collector
from kvnode.pipeline.source.shape import OPTIONS_FILE, ignore_matcher
from kvnode.pipeline.warning_lines import WarningLines

_EXTRACT_ROWS = "if the rows are inside a document, extract them first, as with `jq .items`"
NOT_A_TABLE = (
    f"this is a JSON document, and not a table; {_EXTRACT_ROWS}; "
    "if it holds settings, rename it to end in .yml"
)
_OTHER_FORMAT = {
    # Any text is valid as properties. These are JSON or XML, a section of INI or TOML, and YAML.
    "properties": (
        re.compile(rb"\A\s*+[{<]|^\[[\w. -]++\]\r?$|^[\w.-]++:[ \r]*+\n(?: ++\w|[ ]*+- )", re.M),
        "this is read as properties, but looks like another format; check its name or --format",
    ),
    "json": (
        re.compile(rb'\A\{ *"key": *"[^"]*+", *"value(_b64)?": *"'),
        "this is read as JSON, but looks like JSONL; for that, give --format jsonl",
    ),
}
_ENCRYPTED = re.compile(rb"""(?:\A|["'])(?:\{cipher\}|ENC\[\w+,|ENC\(|\$ANSIBLE_VAULT;)""")
"""A value or a list's item from Spring Cloud Config, hiera-eyaml, Jasypt or Ansible Vault."""


def format_hint(data: bytes, format: str) -> str:
    """Returns advice if a file seems to have another format, or ""."""
    pattern, text = _OTHER_FORMAT.get(format, (None, ""))
    return text if pattern and pattern.search(data) else ""


def warn_of_unread_options(folder: str, out: Collector) -> None:
    """For a folder without OPTIONS_FILE, looks for a misnamed one, and for one above it."""
    candidates = [os.path.join(folder, ".kvnode.yaml")]
    above = Path(os.path.abspath(folder))
    while above != above.parent and not os.path.exists(above / ".git"):
        above = above.parent
        candidates.append(os.path.relpath(above / OPTIONS_FILE))
    for path in filter(os.path.exists, candidates):
        out.warn_of_path(
            path, f"these options are not used: only {OPTIONS_FILE} in the source's own folder is"
        )


def warn_of_unused_ignores(
    patterns: Iterable[str], ignored: Collection[str], out: Collector
) -> None:
    """Names the patterns that match none of the paths that were ignored."""
    unused = [
        pattern
        for pattern in patterns
        if not pattern.startswith("!") and not any(map(ignore_matcher((pattern,)), ignored))
    ]
    if unused:
        out.contents.warnings.append(
            f"--ignore {one_line(','.join(unused))} leaves out no file; it takes paths below a "
            "source folder, and --exclude takes keys"
        )


def reject_unused_template(out: Collector) -> None:
    """Reports a key template if the source has keys, but no table."""
    if out.record_count and not out.contents.table_files:
        out.reject_file(
            0,
            f"--key-template needs a table: CSV, JSONL or a JSON array of objects; {_EXTRACT_ROWS}",
        )


def order_warnings(out: Collector) -> list[str]:
    """Warns if general settings override those of a profile, instead of the other way round.

    With --override, the later file wins. Sorted by name, app-prod.yml comes before app.yml. So the
    defaults in app.yml would replace the values for production.
    """
    for earlier, later in sorted(out.overridden_files()):
        profile, base = Path(out.file_names[earlier]), Path(out.file_names[later])
        if re.match(re.escape(base.stem) + "[-._]", profile.stem):
            text = f"{base} overrides {profile}, because it is read later; name the files in order"
            return [one_line(text)]
    return []


def encrypted_value_warnings(out: Collector) -> list[str]:
    """Finds ciphertext in the records, so comments and overridden values don't count."""
    warnings = WarningLines()
    for record in out.contents.settings():
        if _ENCRYPTED.search(record.value):
            warnings.add(
                place(out.file_names[record.file], record.line),
                "this value is encrypted, as with Spring's {cipher}, and kvnode does not decrypt "
                "it; if your program does, add --allow-encrypted",
            )
    return warnings.lines()

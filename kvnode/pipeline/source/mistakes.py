"""Warns of valid files and options that have another effect than their author is likely to expect.

Each check must stay quiet on ordinary input. `python -m tools.real_trees` tries that.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from kvnode.client.recipes.nested_data import exact_fault, tree_faults
from kvnode.pipeline.errors import one_line
from kvnode.pipeline.formats.tables import json_fields
from kvnode.pipeline.source.collector import Collector
from kvnode.pipeline.source.shape import OPTIONS_FILE, Shape, ignore_matcher

_EXTRACT_ROWS = "if the rows are inside a document, extract them first, as with `jq .items`"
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


def warn_of_unused_shape(shape: Shape, out: Collector) -> None:
    """Reports options for settings, if the source has only whole keys."""
    has_tables = bool(out.contents.table_files)
    used = Shape(
        exact=shape.exact if has_tables else None,
        key_template=shape.key_template,
        ignore=shape.ignore,
    )
    if shape != used and out.record_count and not out.contents.settings_files:
        out.contents.warnings.append(
            "of the options that shape keys, only --key-template and --exact apply to tables"
            if has_tables
            else "the options that shape keys, such as --exact and --lists, have no effect on "
            "JSONL, dumps and --format files"
        )


def report_unused_template(out: Collector, is_error: bool) -> None:
    """Reports a key template if the source has keys, but no table.

    For a template from OPTIONS_FILE that is no error, because one file of a folder may be imported
    without the folder's tables.
    """
    if out.record_count and not out.contents.table_files:
        report = out.reject_file if is_error else out.warn
        report(
            0,
            f"--key-template needs a table: CSV, JSONL or a JSON array of objects; {_EXTRACT_ROWS}",
        )


def warn_of_nested_rows(data: bytes, key_fields: list[str], out: Collector) -> None:
    """Reports a JSON document such as {"items": [ROW, ...]}, which may be a part of the table."""
    with suppress(msgspec.DecodeError):  # such as a file with comments
        values = map(bytes, msgspec.json.decode(data, type=dict[str, msgspec.Raw]).values())
        if any(text.startswith(b"[") and {*key_fields} <= {*json_fields(text)} for text in values):
            out.warn(0, f"this is read as settings, and not as a table; {_EXTRACT_ROWS}")


def warn_of_separate_files(out: Collector) -> None:
    """Reports --override for one folder, whose file names are in the keys."""
    file_count = len(out.contents.settings_files) - len(out.contents.empty_files)
    if file_count > 1 and not out.overridden_files():
        out.contents.warnings.append(
            "--override does not merge the files of one folder, because their names are in the "
            "keys; name the files in order"
        )


def schema_file_warnings(schema: str | os.PathLike[str], out: Collector) -> list[str]:
    """Finds the schema among the files that were read, as in the folder of a Helm chart."""
    if os.path.realpath(schema) in map(os.path.realpath, out.file_names):
        return ["the schema is a part of the source, so it becomes keys; --ignore leaves it out"]
    return []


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


def round_trip_warnings(out: Collector) -> list[str]:
    """Warns if an exact import creates keys that an exact export will refuse.

    If a.yml holds only `{}`, it becomes the key a. A folder a/ beside it gives keys below a/. But
    in the exported document, a name can't be both a value and a map.
    """
    if not (out.exact and out.contents.settings_files):
        return []
    pairs = ((record.key, record.value) for record in out.contents.records)
    faults = tree_faults(pairs, out.prefix, exact_fault)
    return [f"an exact export will refuse {faults[0]}"] if faults else []

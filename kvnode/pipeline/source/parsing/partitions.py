"""Finds the columns that Spark and Hive keep only in the names of folders: region=eu/part-0.csv.

The suggested conversions keep each value as it is written. Their pattern matches only the parts,
and not _temporary/ or a job's other files, which start with _ or a dot.
"""

from __future__ import annotations

import re
from urllib.parse import unquote

from kvnode.pipeline.formats.csv_rows import column_of, find_header
from kvnode.pipeline.formats.reading import FormatError
from kvnode.pipeline.formats.tables import json_fields
from kvnode.pipeline.source.decoding.text import Text

_FOLDER = re.compile(r"(?<![^/])([^/=]++)=[^/]*+/")
_OPTIONS = "hive_partitioning=true, hive_types_autocast=false"
_CONVERT_CSV = (
    f"""duckdb -c "COPY (FROM read_csv('PARTS', {_OPTIONS}, header=true, all_varchar=true)) """
    "TO 'table.csv'\""
)
_CONVERT_JSON = (
    'duckdb -noheader -list -c "SELECT left(to_json(struct_pack(*COLUMNS(* EXCLUDE json))), -1) '
    f"""|| ',' || substr(json, 2) FROM read_json_objects('PARTS', {_OPTIONS})" > table.jsonl"""
)


def check_columns(path: str, text: Text, format: str) -> None:
    """Raises FormatError if a part's path has a folder name=value that is no field of its rows.

    path: only the part below the source folder. The folders that the user has typed are meant.
    """
    if not (names := [*map(unquote, _FOLDER.findall(path))]):
        return
    fields = find_header(text.start).names if format == "csv" else json_fields(text.first_line())
    if lost := [name for name in names if fields and column_of(name, fields) is None]:
        parts = "FOLDER/" + "*=*/" * len(names) + "[0-9A-Za-z]*"
        command = (_CONVERT_CSV if format == "csv" else _CONVERT_JSON).replace("PARTS", parts)
        raise FormatError(
            0,
            f"the rows lack a column that is only in a folder's name ({', '.join(lost)}); "
            f"convert the table's FOLDER into one file with `{command}`, and import that. "
            "To do without the column, name that folder itself as the source",
        )

"""Finds the columns that Spark and Hive keep only in the names of folders: region=eu/part-0.csv.

The suggested conversions keep each value as it is written. Their pattern matches only the parts,
and not _temporary/ or a job's other files, which start with _ or a dot.
"""

from __future__ import annotations

import re
from urllib.parse import unquote

from kvnode.pipeline.formats import csv_rows
from kvnode.pipeline.formats.tables import json_fields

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


def lost_columns(path: str, start: bytes, format: str) -> list[str]:
    """Returns the names of the folders name=value in a part's path that are not its fields."""
    names = [*map(unquote, _FOLDER.findall(path))]
    fields = names and (csv_rows.column_names(start) if format == "csv" else json_fields(start))
    return [name for name in names if fields and name not in fields]


def explain(columns: list[str], path: str, format: str) -> str:
    """Says that columns are missing from the rows, and how to convert the whole table."""
    parts = "FOLDER/" + "*=*/" * len(_FOLDER.findall(path)) + "[0-9A-Za-z]*"
    command = (_CONVERT_CSV if format == "csv" else _CONVERT_JSON).replace("PARTS", parts)
    return (
        f"the rows lack a column that is only in a folder's name ({', '.join(columns)}); "
        f"convert the table's FOLDER into one file with `{command}`, and import that"
    )

"""Recognizes the tables of Delta Lake, Hudi and Iceberg.

Their files also hold deleted and replaced rows. Only the table's log says which rows count, and
kvnode does not read it.
"""

import glob
import os
import re
from pathlib import Path

_LOGS = {"_delta_log": "Delta Lake", ".hoodie": "Hudi"}
_ICEBERG_VERSION = re.compile(r"v?[0-9]")  # v1.metadata.json, or 00001-UUID.metadata.json


def explain_table(*folders: str | Path) -> str:
    """Returns the reason for a refusal if one of the folders is the top of a table, or else ""."""
    kind = next(filter(None, map(_kind_of, folders)), "")
    return kind and (
        f"it belongs to a table of {kind}, whose files still hold the deleted rows; read the table "
        "with its own library, and pass the result to `pipeline.Table` in Python"
    )


def _kind_of(folder: str | Path) -> str:
    for log, kind in _LOGS.items():
        if os.path.isdir(os.path.join(folder, log)):
            return kind
    metadata = os.path.join(folder, "metadata")
    names = glob.glob("*.metadata.json*", root_dir=metadata) if os.path.isdir(metadata) else []
    return "Iceberg" if any(map(_ICEBERG_VERSION.match, names)) else ""

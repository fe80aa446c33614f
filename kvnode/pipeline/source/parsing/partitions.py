"""Reads the columns that Spark and Hive keep in the names of folders: region=eu/part-0.csv."""

import re
from urllib.parse import unquote

from kvnode.pipeline.formats.reading import FormatError
from kvnode.pipeline.formats.row_fields import Partition

_FOLDER = re.compile(r"(?<![^/])([^/=]++)=([^/]*+)/")
_NULL = "__HIVE_DEFAULT_PARTITION__"


def partition_of(path: str) -> Partition:
    """Returns the columns in a part's path. A name has no type, so 007 stays text.

    path: only the part below the source folder. The folders that the user has typed are meant.
    Errors: FormatError.
    """
    partition: Partition = {}
    for folder in _FOLDER.findall(path):
        try:
            name, value = (unquote(text.encode(), errors="strict") for text in folder)
        except UnicodeError:
            raise FormatError(0, "the name of a partition's folder is not UTF-8") from None
        if name in partition:
            raise FormatError(0, f"two folders of its path set the column {name}; rename one")
        partition[name] = None if value == _NULL else value
    return partition

"""Recognizes the formats that people bring and kvnode does not read, and says how to convert each.

The conversions use Polars where they can, because pandas rounds numbers when it writes JSON. They
say FILE in place of the file's name, which an untrusted pull request may have chosen. Each output
has its own name, so that the parts of a table don't overwrite each other.
"""

import re

from kvnode.pipeline.formats.detection import PARQUET_START

START_BYTES = 64 << 10
"""How much of a file `explain` needs."""


def _with_polars(function: str) -> str:
    program = f"import polars; polars.{function}('FILE').write_ndjson('FILE.jsonl')"
    return f'convert it to JSONL, as with `python -c "{program}"`'


def _compressed(program: str) -> str:
    return f"compressed with {program}; decompress it with `{program} -dc FILE > OUTPUT`"


_SAVE_SHEET = (
    'save the sheet as "CSV UTF-8", or convert the first one with `python -c "import pandas; '
    "pandas.read_excel('FILE', dtype=str, na_filter=False).to_csv('FILE.csv', index=False)\"`"
)
_XML = "XML; convert it with `yq -p xml -o json FILE > FILE.json`"
_HCL = "HCL; convert it with `hcl2json FILE > FILE.json`"
# No pattern may match the header of a CSV file.
_BY_START = [
    (re.compile(start, re.DOTALL), reason)
    for start, reason in [
        (
            PARQUET_START,
            "a Parquet table; it needs --key-template, a name that ends with .parquet, "
            "and no other --format",
        ),
        (rb"ARROW1\0", f"an Arrow (Feather) table; {_with_polars('read_ipc')}"),
        (rb"Obj\x01", f"an Avro table; {_with_polars('read_avro')}"),
        (rb"PK\x03\x04.*xl/(workbook|worksheets|_rels)", f"an Excel workbook; {_SAVE_SHEET}"),
        (rb"\xd0\xcf\x11\xe0", f"in the old format of Excel and Office; {_SAVE_SHEET}"),
        (rb"PK\x03\x04.{26,99}opendocument\.spreadsheet", f"an ODS spreadsheet; {_SAVE_SHEET}"),
        (rb"PK\x03\x04", "a ZIP archive; extract it with `unzip FILE`"),
        (rb".{257}ustar(  )?\0", "a tar archive; extract it with `tar -xf FILE`"),
        (
            rb"SQLite format 3\0",
            "an SQLite database; export a table with "
            "`sqlite3 -json FILE 'SELECT * FROM TABLE' > FILE.json`",
        ),
        (rb"\x28\xb5\x2f\xfd|\x50\x2a\x4d\x18", _compressed("zstd")),
        (rb"\xfd7zXZ\0", _compressed("xz")),
        (rb"BZh[1-9](1AY&SY|\x17rE8P)", _compressed("bzip2")),
        (rb"\x04\x22\x4d\x18", _compressed("lz4")),
        (rb"\x1f\x8b", _compressed("gzip")),
        (rb"(\xef\xbb\xbf)?\s*<(\?xml\s|configuration\b)", _XML),
        (rb"(\xef\xbb\xbf)?\s*```", "in a code block of Markdown; remove the lines with ```"),
    ]
]
_BY_EXTENSION = {"xml": _XML, "hcl": _HCL, "tf": _HCL, "tfvars": _HCL, "nomad": _HCL}


def explain(start: bytes, path: str = "") -> str:
    """Returns what a file is and how to convert it, or "". Pass `path` if its name counts."""
    start = start[:START_BYTES]
    reasons = (reason for pattern, reason in _BY_START if pattern.match(start))
    reason = next(reasons, _BY_EXTENSION.get(path.rpartition(".")[2].lower()))
    return f"this file is {reason}" if reason else ""

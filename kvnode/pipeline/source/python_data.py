"""Checks the data that a Python program passes as a source.

Data frames and their missing values are recognized without importing their libraries.
"""

import json
import math
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from numbers import Real
from typing import Any

from kvnode.pipeline.errors import Problem, SourceError

DATA_NAME = "<data>"
"""What messages call nested data, in place of a file's name."""
_FRAME_ADVICE = 'pass a data frame as `pipeline.Table(frame, key_template="{FIELD}")`'
ROWS_ADVICE = (
    'to import rows that are dicts, pass `((str(row["FIELD"]), json.dumps(row, allow_nan=False)) '
    f"for row in rows)` as the source; or {_FRAME_ADVICE}"
)


def refuse_data_frame(source: object) -> None:
    """Raises TypeError for a data frame. Iterating over one gives its columns, and not its rows."""
    columns = getattr(type(source), "columns", None)
    has_columns = columns is not None and not callable(columns)  # some cursors have such a method
    if has_columns or hasattr(type(source), "__arrow_c_stream__"):
        raise TypeError(f"a source can't be a {type(source).__name__}; {_FRAME_ADVICE}")


def check_paths(paths: Iterable[object]) -> None:
    """Raises TypeError if data, such as a frame or a list of rows, is given in place of a path."""
    for path in paths:
        refuse_data_frame(path)
        if not isinstance(path, str | bytes | os.PathLike):
            raise TypeError(
                f"each argument of Files must be a path, not {type(path).__name__}; {ROWS_ADVICE}"
            )


def encode_nested(data: Mapping[Any, Any], exact: bool) -> bytes:
    """Returns data as indented JSON.

    Errors: SourceError with the path of each value such as NaN. TypeError or ValueError if JSON
    can't hold the data for another reason.
    """
    text = json.dumps(data, indent=2, default=_as_json_type)
    reasons = [
        f"{'/'.join(map(str, path))} is {value}, which JSON can't hold"
        for path, value in _non_finite_values(data, ())
        if not (exact and isinstance(value, float) and math.isinf(value))
    ]
    if reasons:
        reasons[0] += f"; use None, or {_FRAME_ADVICE}"
        raise SourceError([Problem(DATA_NAME, 0, reason) for reason in reasons])
    if "Infinity" in text:  # an exact mirror reads the stored number 1e999 as infinity
        text = re.sub(r"(?m)Infinity(?=,?$)", "1e999", text)
    return text.encode()


def _as_json_type(value: object) -> object:
    if _is_non_finite(value):
        return math.nan
    if isinstance(value, Mapping):
        return dict(value)
    raise TypeError(
        f"nested data must have only the types of JSON, not {type(value).__name__}; "
        f"in flat pairs, all keys and values must be str or bytes; {_FRAME_ADVICE}"
    )


def _non_finite_values(data: Any, path: tuple[object, ...]) -> Iterator[tuple[Any, object]]:
    """Yields the path and the value of each such item. A name can be one too."""
    if isinstance(data, Mapping | list | tuple):
        for name, item in data.items() if isinstance(data, Mapping) else enumerate(data):
            yield from _non_finite_values(name if _is_non_finite(name) else item, (*path, name))
    elif _is_non_finite(data):
        yield path, data


def _is_non_finite(value: object) -> bool:
    """Returns whether a value is NaN or infinite, or is the NA or NaT of pandas."""
    if isinstance(value, Real):
        return value != value or value in (math.inf, -math.inf)
    return type(value).__name__ in ("NAType", "NaTType")

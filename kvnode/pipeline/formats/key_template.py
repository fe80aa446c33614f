"""Builds the key of a table's row from its fields, as in {region}/{sku}.

Braces hold only a field's name. There are no expressions or format
specifications, because the template may come from the .kvnode.yml of an untrusted pull request.
"""

import re
from collections.abc import Collection
from itertools import islice

from kvnode.pipeline.errors import OptionError

_FIELD = re.compile(r"\{([^{}]+)\}")
FIELDS_MAX = 32  # limits how often a key can repeat a large field
_SHOWN_NAMES_MAX = 20
_SHOWN_CHARACTERS_MAX = 200


class KeyTemplate:
    """A parsed template. Errors: OptionError.

    fields: the names in braces, in order.
    pattern: the template in UTF-8, with %b in place of each field.
    value_field: the field that has a row's value, or None if the value is the whole row as JSON.
    exact: whether the fields in a key are escaped, and each value is JSON.
    """

    def __init__(self, text: str, value_field: str | None = None, exact: bool = False) -> None:
        self.value_field = value_field
        self.exact = exact
        self.fields: list[str] = _FIELD.findall(text)
        self.pattern = _FIELD.sub("%b", text.replace("%", "%%")).encode(errors="surrogateescape")
        self.needed_fields = self.fields if value_field is None else [*self.fields, value_field]
        if not 1 <= len(self.fields) <= FIELDS_MAX or re.search(rb"[{}]", self.pattern):
            raise OptionError(
                f"--key-template needs 1 to {FIELDS_MAX} field names in braces, and no other "
                "braces, as in '{region}/{sku}'"
            )


def describe_fields(names: Collection[str]) -> str:
    """Lists the first names of a table's fields, as a template would have them."""
    shown = [_in_braces(name) for name in islice(names, _SHOWN_NAMES_MAX)]
    more = f" and {len(names) - len(shown):,} more" if len(names) > len(shown) else ""
    return f"the fields are {', '.join(shown)}{more}" if shown else "there are no fields"


def _in_braces(name: str) -> str:
    ellipsis = "..." if len(name) > _SHOWN_CHARACTERS_MAX else ""
    return f"{{{name[:_SHOWN_CHARACTERS_MAX]}{ellipsis}}}"

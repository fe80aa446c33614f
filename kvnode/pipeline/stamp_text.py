"""Formats the stamp of a revision.

Authors and messages come from whoever wrote to the store. So each text is one harmless line, and no
user's name can pass for an address, an expiry or a message. A missing stamp is "unknown".
"""

import re

from kvnode.base.text.times import format_iso, format_time
from kvnode.client.results import Stamp
from kvnode.pipeline.errors import one_line
from kvnode.pipeline.keys import printable

UNKNOWN = "unknown"


def time_text(stamp: Stamp | None) -> str:
    """Returns a text such as 2027-01-05 14:03:11.250 UTC."""
    return format_time(stamp.time) if stamp else UNKNOWN


def author_text(stamp: Stamp | None) -> str:
    """Returns a name, "10.0.0.7 (unverified)" or "lease expiry". An odd name gets quotes."""
    if stamp is None or stamp.kind == "UNKNOWN":
        return UNKNOWN
    if stamp.kind == "EXPIRY":
        return "lease expiry"
    name = printable(stamp.author.encode())
    if name == UNKNOWN or not re.fullmatch(r"[\w.:@/%+-]+", name):
        name = '"{}"'.format(name.replace('"', '\\"'))
    return name if stamp.kind in ("USER", "CERTIFICATE") else f"{name} (unverified)"


def by_text(stamp: Stamp) -> str:
    """Returns a text such as "by alice, 2027-01-05 14:03:11.250 UTC"."""
    return f"by {author_text(stamp)}, {time_text(stamp)}"


def message_lines(stamp: Stamp) -> list[str]:
    """Returns the lines of the message, for a page that keeps them apart from other text."""
    return [one_line(line.expandtabs(4)) for line in re.split(r"\r?\n", stamp.message.strip())]


def message_text(stamp: Stamp | None) -> str:
    """Returns the message, or "" if there is none."""
    return printable(stamp.message.encode()) if stamp else ""


def as_json(stamp: Stamp | None) -> dict[str, str | None]:
    """Returns the fields for JSON, without any escapes. What is unknown or missing is None."""
    if stamp is None:
        return {"time": None, "author": None, "author_kind": UNKNOWN, "message": None}
    return {
        "time": format_iso(stamp.time),
        "author": stamp.author or None,
        "author_kind": stamp.kind.lower(),
        "message": stamp.message or None,
    }

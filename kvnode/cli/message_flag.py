"""The flag -m, which stores a commit message with the revision of a change."""

import os
from collections.abc import Callable

from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from kvnode.base.limits import MESSAGE_BYTES_MAX
from kvnode.cli.flags import Flag
from kvnode.cli.output.stdio import report

MESSAGE_LOST = "Warning: the message is not stored, because this server is not kvnode"
_CUT = "..."


def _parse_message(text: str) -> str:
    """Repairs and shortens the text, because a CI job must not fail over its commit message."""
    text = os.fsencode(text).decode(errors="replace")
    if len(text.encode()) <= MESSAGE_BYTES_MAX:
        return text
    report(f"Note: the message is shortened to {MESSAGE_BYTES_MAX:,} bytes")
    return text.encode()[: MESSAGE_BYTES_MAX - len(_CUT)].decode(errors="ignore") + _CUT


MESSAGE = Flag(
    "message m", "Why the change is made; `kvnode history` shows it", parse=_parse_message
)


def write[T](message: str, send: Callable[..., T]) -> T:
    """Calls a client's `put` or `delete`. If the server can't store the message, it warns."""
    try:
        return send(message=message)
    except RequestError as error:
        if error.code != Code.UNKNOWN_KIND or not message:
            raise
    report(MESSAGE_LOST)
    return send()

"""Names the keys that someone else has changed."""

from kvnode.client.results import KeyValue
from kvnode.pipeline.errors import ConflictError
from kvnode.pipeline.keys import printable
from kvnode.pipeline.stamp_text import by_text

NAMED_KEYS_MAX = 20


class Conflicts:
    """Counts such keys, and describes the first of them."""

    def __init__(self) -> None:
        self.count = 0
        self._lines: list[str] = []

    def add(self, key: bytes, stored: KeyValue | None, what: str = "") -> None:
        """`what` says what happened to the key. By default, that is its last change."""
        self.count += 1
        if self.count <= NAMED_KEYS_MAX:
            self._lines.append(f"the key {printable(key)}: {what or _last_change(stored)}")

    def error(self, heading: str) -> ConflictError:
        """Returns an error with a line for each key, below the heading."""
        more = self.count - len(self._lines)
        ending = [f"... and {more:,} more"] if more else []
        return ConflictError(heading, *self._lines, *ending)


def _last_change(stored: KeyValue | None) -> str:
    if stored is None:
        return "deleted"
    verb = {0: "deleted", 1: "created"}.get(stored.version, "changed")
    text = f"{verb} at revision {stored.mod_revision}"
    return f"{text} {by_text(stored.stamp)}" if stored.stamp else text

"""Where the pages of LMDB 0.9 and 1.0 differ. The values are those of the series in use."""

import re

from kvnode.storage.lmdb_series import NEWER, OWN

PAGE_HEADER_BYTES = OWN.page_header_bytes
PAGE_FLAGS_AT = PAGE_HEADER_BYTES - 6  # the start and the end of the page's free space follow
OFFSET_BASE = PAGE_HEADER_BYTES if OWN is NEWER else 0
"""Where the offsets that a page stores are counted from."""
TREE_NAME_END = b"\0" if OWN is NEWER else b""


def padded(key_bytes: int) -> int:
    """Returns the distance from an entry's key to its value."""
    return key_bytes + key_bytes % 2 if OWN is NEWER else key_bytes


def entry_pattern(key: bytes, value: bytes) -> re.Pattern[bytes]:
    """Returns a pattern for an entry in a page. Its groups are the key and the value."""
    padding = b"." * (padded(len(key)) - len(key)) if value else b""
    return re.compile(b"(%s)%s(%s)" % (re.escape(key), padding, re.escape(value)), re.DOTALL)

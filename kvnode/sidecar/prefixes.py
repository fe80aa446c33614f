"""Reads the prefixes of `kvnode exec` at one revision."""

import time
from collections.abc import Iterable, Sequence

from kvnode.base.codes import Code
from kvnode.base.errors import CallerError, RequestError
from kvnode.client.client import Client
from kvnode.client.messages import prefix_range
from kvnode.client.reads.pages import Pager
from kvnode.client.recipes.mirror_cache import Contents
from kvnode.client.results import KeyValue, RangeResult

_RETRIES_MAX = 10  # after a compaction between two pages


def read_prefixes(client: Client, prefixes: Sequence[bytes]) -> Contents:
    """Returns each key once, also if the prefixes overlap. Errors: the client's."""
    for _ in range(_RETRIES_MAX):
        try:
            return _read_newest(client, prefixes)
        except RequestError as error:
            if error.code != Code.COMPACTED:
                raise
    return _read_newest(client, prefixes)


def _read_newest(client: Client, prefixes: Sequence[bytes]) -> Contents:
    revision = 0  # the first page fixes it

    def read(start: bytes, end: bytes, limit: int) -> RangeResult:
        nonlocal revision
        page = client.range(start, end, limit=limit, revision=revision, metadata=True)
        revision = revision or page.revision
        return page

    pager = Pager(read)
    kv_by_key: dict[bytes, KeyValue] = {}
    for prefix in prefixes:
        for page in pager.pages(*prefix_range(prefix)):
            kv_by_key.update((kv.key, kv) for kv in page)
    return Contents(list(kv_by_key.values()), revision, time.time())


def require_keys(prefixes: Iterable[bytes], contents: Contents) -> None:
    """Raises CallerError if one of the prefixes has no key."""
    for prefix in prefixes:
        if not any(kv.key.startswith(prefix) for kv in contents.kvs):
            remark = " (a comma does not separate two)" if b"," in prefix else ""
            raise CallerError(
                f"there are no keys under {prefix.decode(errors='replace')!r}; check the "
                f"prefix{remark}, or pass --allow-empty"
            )

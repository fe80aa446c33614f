"""Reading a store in pages."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from kvnode import Client
from kvnode.pipeline.store_reader import StoreReader
from tests.support.waiting import wait_until


def test_the_next_page_is_prefetched_at_the_same_revision_and_its_error_is_raised() -> None:
    first = Mock(kvs=[Mock(key=b"a", value=b"", stamp=None)], more=True, revision=7)
    client = Mock(Client, range=Mock(side_effect=[first, ConnectionError]))
    pages = StoreReader(client).prefetched_pages(b"a", b"z")
    assert next(pages) == first.kvs
    wait_until(lambda: client.range.call_count == 2, "the second read")
    assert client.range.call_args.kwargs["revision"] == 7
    with pytest.raises(ConnectionError):
        next(pages)

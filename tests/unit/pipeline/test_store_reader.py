"""Reading a store in pages."""

import subprocess
import sys
from threading import Event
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


def test_an_interrupt_does_not_wait_for_the_next_page() -> None:
    may_answer, has_answered = Event(), Event()

    def read(*_: object, revision: int, **__: object) -> Mock:
        if revision:
            may_answer.wait(10)
            has_answered.set()
        return Mock(kvs=[Mock(key=b"a", value=b"", stamp=None)], more=True, revision=7)

    with pytest.raises(KeyboardInterrupt):
        for _ in StoreReader(Mock(Client, range=read)).prefetched_pages(b"a", b"z"):
            raise KeyboardInterrupt
    assert not has_answered.is_set()
    may_answer.set()


def test_all_pages_are_read_in_an_atexit_hook() -> None:
    program = """if True:
        import atexit
        from unittest.mock import Mock
        from kvnode import Client
        from kvnode.pipeline.store_reader import StoreReader
        reader = StoreReader(Mock(Client))
        reader.pages = lambda start, end: iter([[1], [2], [3]])
        atexit.register(lambda: print(*reader.prefetched_pages(b"a", b"z")))
    """
    assert subprocess.check_output([sys.executable, "-c", program], timeout=60) == b"[1] [2] [3]\n"

"""The work for a folder does not grow with its keys."""

from collections import Counter
from typing import Any

import pytest

from kvnode import Client
from kvnode.base.text.key_names import Key
from kvnode.client.results import RangeResult
from kvnode.console.access import Access
from kvnode.console.keys import KeyBrowser
from tests.support.servers.console import WAIT_SECONDS, fill

pytestmark = pytest.mark.parametrize("url", ["grpc"], indirect=True)


class CountingClient(Client):
    work: Counter[str]

    def range(self, *args: Any, **options: Any) -> RangeResult:
        found = super().range(*args, **options)
        self.work.update(
            requests=1, keys=len(found.kvs), values=sum(len(kv.value) for kv in found.kvs)
        )
        return found


@pytest.mark.parametrize("many", [30_000, pytest.param(10**6, marks=pytest.mark.slow(seconds=120))])
@pytest.mark.parametrize("subfolders", [0, 10, 100])
def test_requests_and_keys_read(url: str, many: int, subfolders: int) -> None:
    work = []
    with CountingClient(url, WAIT_SECONDS) as client:
        for count in (1000, many):
            folder = f"{many}-{subfolders}-{count}/"
            fill(client, folder, count, subfolders)
            client.work = Counter()
            page = KeyBrowser(client, Access(client, "")).folder(Key(folder.encode()))
            assert page["count"] == count and len(page["entries"]) == (subfolders or 100)
            assert {entry.get("count") for entry in page["entries"]} == {
                count // subfolders if subfolders else None
            }
            work.append(client.work)
    few_keys, many_keys = work
    assert few_keys["requests"] <= min(subfolders, 10) + 3  # small subfolders share a read
    assert many_keys["requests"] <= subfolders + 3
    assert many_keys["keys"] <= 102 + 2 * subfolders
    assert many_keys["values"] == 0


def test_a_search_proceeds_in_bounded_steps(url: str, store: Client) -> None:
    fill(store, "scan/", 30_000)
    keys = KeyBrowser(store, Access(store, ""))
    step = keys.search(Key(b"scan/"), "29999")
    assert step == {
        "matches": [],
        "scanned": 20_000,
        "remaining": 30_000,
        "next": "scan/0020000",
        "incomplete": [],
    }

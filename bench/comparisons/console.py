"""Measures `kvnode ui`: how long a folder takes to open, in a large store and in a busy one."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from statistics import median
from typing import TYPE_CHECKING

from bench.harness.rows import Options, Row
from bench.harness.servers import alternate
from kvnode import Client
from tests.support.servers.console import WAIT_SECONDS, Console, busy, chromium, fill
from tests.support.servers.node import Node

if TYPE_CHECKING:
    from playwright.sync_api import Page

FEW_KEYS = 1000
REPEATS = 7
# Opens an empty view and then the folder. Returns the milliseconds until its rows are painted.
OPEN_FOLDER = """async () => {
  const shown = async (selector) => {
    while (!document.querySelector(selector)) await new Promise(requestAnimationFrame);
    await new Promise(requestAnimationFrame);
  };
  location.hash = "#/locks";
  await shown("main .empty");
  const begun = performance.now();
  location.hash = "#/folder?path=data/";
  await shown("main tbody tr");
  return performance.now() - begun;
}"""


def server_ms(console: Console) -> float:
    """Returns the median time of the request that opens the folder."""
    times = []
    for _ in range(REPEATS):
        begun = time.perf_counter()
        assert len(console.get("folder", path="data/", values=True)["entries"]) == 100
        times.append(1000 * (time.perf_counter() - begun))
    return median(times)


def page_ms(page: Page, console: Console) -> float:
    """Returns the median time from the click until the folder is on the screen."""
    page.goto(console.url)
    page.get_by_role("tree").wait_for()
    return median(page.evaluate(OPEN_FOLDER) for _ in range(REPEATS))


def layout_rows(options: Options, page: Page, subfolders: int) -> Iterator[Row]:
    """Compares a store of `options.keys` keys with one of 1,000."""
    with ExitStack() as stack:
        consoles = []
        for side, keys in enumerate((FEW_KEYS, options.keys)):
            node = Node(options.folder / f"{subfolders}-{side}", *options.node_flags)
            stack.enter_context(node)
            with Client(node.endpoint, WAIT_SECONDS) as client:
                fill(client, "data/", keys, subfolders)
            consoles.append(stack.enter_context(Console(node.address)))
        layout = f"in {subfolders} subfolders" if subfolders else "and no subfolder"
        for where, measure in (("server", server_ms), ("Chromium", partial(page_ms, page))):
            yield Row(
                f"Opening a folder with {options.keys:,} keys {layout}, against "
                f"{FEW_KEYS:,}: {where}",
                "ms",
                *alternate(options.rounds, consoles, measure),
                higher=False,
            )
        if subfolders:
            return
        idle, loaded, rates = [], [], []
        for _ in range(options.rounds):
            idle.append(page_ms(page, consoles[1]))
            with busy(node.endpoint, "data/") as rate:
                loaded.append(page_ms(page, consoles[1]))
            rates += rate
        yield Row(
            "Opening that folder while it gets 5,000 puts/s, against none: Chromium",
            "ms",
            idle,
            loaded,
            higher=False,
            note=f"{median(rates):,.0f} puts/s arrived",
        )


def rows(options: Options) -> Iterator[Row]:
    """Yields the rows. Here the baseline is kvnode too."""
    with chromium() as browser:
        for subfolders in (100, 0):
            with browser.new_page() as page:
                page.set_default_timeout(1000 * WAIT_SECONDS)
                yield from layout_rows(options, page, subfolders)

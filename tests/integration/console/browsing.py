"""What the tests in Chromium share. With KVNODE_SCREENSHOTS=FOLDER, they save each view there."""

import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlencode

import pytest
from playwright.sync_api import Locator, Page, expect

from tests.support.servers.console import WAIT_SECONDS, Console
from tests.support.servers.node import Node

MARKS = [
    pytest.mark.slow(seconds=60),
    pytest.mark.skipif(not shutil.which("chromium"), reason="needs chromium"),
]
expect.set_options(timeout=1000 * WAIT_SECONDS)
HOSTILE = "<img src=x onerror=alert(1)>"


def visit(page: Page, console: Console, view: str = "folder", **fields: object) -> None:
    page.goto(f"{console.url}#/{view}?{urlencode(fields)}")


def click(page: Page | Locator, name: str, role: str = "button") -> None:
    page.get_by_role(role, name=name, exact=True).click()  # type: ignore[arg-type]


def value(page: Page) -> Locator:
    return page.get_by_role("textbox", name="Value")


def type_value(page: Page, text: str) -> None:
    page.locator(".editing .cm-content").press("Control+a")
    page.keyboard.insert_text(text)


def save(page: Page) -> None:
    click(page, "Review and save")
    click(page, "Save")
    expect(page.get_by_role("link", name="Edit", exact=True)).to_be_visible()


def sides(place: Page | Locator) -> Locator:
    return place.locator(".diff .cm-content")


def tile(page: Page, name: str) -> Locator:
    return page.locator(f"dt:text-is('{name}') + dd")


def badge(page: Page) -> Locator:
    return page.get_by_role("banner").get_by_role("status")


def screenshot(page: Page, name: str) -> None:
    """Checks that the view has loaded and fits its width, in light and dark and on a phone."""
    expect(page.locator(".loading")).to_have_count(0)
    for theme, width in (("light", 390), ("dark", 1280), ("light", 1280)):
        page.set_viewport_size({"width": width, "height": 760})
        page.emulate_media(color_scheme=theme)  # type: ignore[arg-type]
        expect(page.locator("html")).to_have_attribute("data-bs-theme", theme)
        page.wait_for_function("""() => [...document.querySelectorAll("main, .stacked td")]
            .every((part) => part.scrollWidth <= part.clientWidth)""")
        if folder := os.environ.get("KVNODE_SCREENSHOTS"):
            page.screenshot(path=Path(folder, f"{name}-{theme}-{width}.png"), animations="disabled")


@contextmanager
def paused(node: Node, role: str) -> Iterator[None]:
    node.signal_processes(signal.SIGSTOP, role)
    try:
        yield
    finally:
        node.signal_processes(signal.SIGCONT, role)

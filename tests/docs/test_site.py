"""Builds a small site with our configuration. `make docs` builds the real one."""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import pytest

from tests.support.paths import ROOT
from tests.support.plugins.skips import need_programs
from tests.support.servers.console import WAIT_SECONDS, chromium

if TYPE_CHECKING:
    from playwright.sync_api import Page, Route

pytestmark = pytest.mark.slow(seconds=15)

FILES = {
    "docs/index.md": "# Home",
    "docs/guides/index.md": "# Guides\n## Basics\n- [1](upgrade.md)\n- [2](keys.md)",
    "docs/guides/install.md": "# Unlisted",
    "docs/guides/keys.md": "# Second",
    "docs/guides/upgrade.md": "# First",
    "docs/internals/index.md": "# For contributors",
    "NOTES.md": "# Notes\n## The flag `--at`\n[examples](examples)",
    "examples/web.txt": "port is 8080",
    "examples/node_modules/other.txt": "",
}


def build(root: Path, tutorial: str) -> subprocess.CompletedProcess[str]:
    for name, text in (FILES | {"docs/tutorial.md": tutorial}).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    shutil.copytree(ROOT / "tools/docs_theme", root / "tools/docs_theme")
    for name in ("mkdocs.yml", ".gitignore", "tools/docs_site.py"):
        shutil.copy(ROOT / name, root / name)
    return subprocess.run(
        [sys.executable, "-m", "mkdocs", "build"],
        cwd=root,
        text=True,
        capture_output=True,
        timeout=120,
    )


def test_pages_that_are_written_for_github(tmp_path: Path) -> None:
    done = build(
        tmp_path,
        "Steps:\n1. Run:\n   ```sh\n   ls\n   ```\n2. Read [this](../NOTES.md#the-flag---at).",
    )
    assert done.returncode == 0, done.stderr
    site = tmp_path / "build/site"
    tutorial = (site / "tutorial/index.html").read_text()
    assert re.search(r'<ol>\s*<li>Run:\s*<div class="highlight">', tutorial)
    assert 'href="../repository/NOTES.md/#the-flag---at"' in tutorial
    assert "port is 8080" in (site / "repository/examples/web.txt/index.html").read_text()
    assert not (site / "repository/examples/node_modules").exists()
    guides = (site / "guides/index.html").read_text()
    assert re.search("Basics.*First.*Second.*Unlisted", guides, re.DOTALL)
    assert re.search(r'class="md-tabs__link">\s*Internals', guides)


@pytest.mark.parametrize("text", ["[a](../missing.py)", "[a](../NOTES.md#missing)", "a <missing>"])
def test_a_mistake_fails_the_build(text: str, tmp_path: Path) -> None:
    done = build(tmp_path, text)
    assert done.returncode != 0 and "missing" in done.stderr


SEARCHED_PAGE = """# Tutorial
See the [notes](../NOTES.md).
## Monitor
## Errors
`etcdserver: request is too large`
## Flags
`--max-txn-ops`
## Metrics
`etcd_server_has_leader`
"""
SECTIONS_BY_QUERY = {
    "monitoring": "Monitor",
    "request is too large": "Errors",
    "--max-txn-ops": "Flags",
    "etcd_server_has_leader": "Metrics",
}
SITE_URL = "http://127.0.0.1/site/"


@pytest.fixture(scope="module")
def tab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    """A tab of Chromium that finds the site at SITE_URL."""
    need_programs("chromium")
    root = tmp_path_factory.mktemp("search")
    done = build(root, SEARCHED_PAGE)
    assert done.returncode == 0, done.stderr

    def serve(route: Route) -> None:
        path = root / f"build{urlsplit(route.request.url).path}"
        if path.exists():
            route.fulfill(path=path / "index.html" if path.is_dir() else path)
        else:
            route.fulfill(status=404)

    with chromium() as browser:
        page = browser.new_page()
        page.set_default_timeout(1000 * WAIT_SECONDS)
        page.context.route("**", serve)
        yield page


@pytest.fixture
def page(tab: Page) -> Page:
    tab.goto(f"{SITE_URL}guides/install/")
    return tab


@pytest.mark.parametrize(("query", "section"), SECTIONS_BY_QUERY.items())
def test_the_search_leads_to_a_section(page: Page, query: str, section: str) -> None:
    page.keyboard.press("/")
    dialog = page.get_by_role("dialog")
    dialog.locator("input").fill(query)
    dialog.get_by_role("link", name=section).click()
    page.wait_for_url(f"{SITE_URL}tutorial/#{section.lower()}")


def test_a_result_on_the_same_page_closes_the_dialog(page: Page) -> None:
    page.goto(f"{SITE_URL}tutorial/")
    test_the_search_leads_to_a_section(page, "monitoring", "Monitor")
    page.get_by_role("dialog").wait_for(state="hidden")


@pytest.mark.parametrize("query", ["8080", "Basics Unlisted"])
def test_the_search_leaves_out_source_files_and_the_navigation(page: Page, query: str) -> None:
    page.get_by_role("button", name="Search").click()
    dialog = page.get_by_role("dialog")
    dialog.locator("input").fill(query)
    dialog.get_by_text("No results").first.wait_for()

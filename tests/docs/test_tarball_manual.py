"""The copy of the manual in the release tarball has no dead links."""

from pathlib import Path

from tests.docs.links import dead_links
from tests.support.paths import ROOT
from tools.release import manual


def test_only_the_links_to_source_code_become_text(tmp_path: Path) -> None:
    manual.copy(ROOT, tmp_path)
    assert not dead_links(tmp_path)
    assert "`bindings/go`" in (tmp_path / "docs/reference/protocol.md").read_text()
    index = "docs/guides/index.md"
    assert (tmp_path / index).read_text() == (ROOT / index).read_text()
    (tmp_path / index).unlink()
    assert dead_links(tmp_path)

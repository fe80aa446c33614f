"""Checks that a release can't be built while a Rust crate lacks its licence text."""

import sysconfig
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tools.release import components, crates

pytestmark = pytest.mark.deploy


def installed(name: str) -> Path:
    [info] = Path(sysconfig.get_path("platlib")).glob(f"{name}-*.dist-info")
    return info


def test_a_wheel_without_an_sbom_needs_the_lock_file_of_its_version() -> None:
    assert crates.contains_rust(installed("bcrypt"))
    assert not crates.contains_rust(installed("lmdb"))
    assert "blowfish" in {crate.name for crate in crates.locked(installed("bcrypt"))}
    with pytest.raises(SystemExit, match="lists no crates"):
        crates.locked(Path("bcrypt-99.dist-info"))


@pytest.mark.parametrize(
    "origin, needs_text",
    [("", True), ("?vcs_url=git%2Bhttps://example.com", True), ("?download_url=file://a", False)],
)
def test_a_missing_text_is_reported(origin: str, needs_text: bool, tmp_path: Path) -> None:
    crate = {"name": "new", "version": "1.0.0", "purl": f"pkg:cargo/new@1.0.0{origin}"}
    messages = "".join(components.gaps(tmp_path, {"wheel": {"components": [crate]}}))
    assert ("crates/new-1.0.0 has no licence" in messages) == needs_text


def test_the_name_of_a_licence_is_not_its_text(tmp_path: Path) -> None:
    (tmp_path / "LICENSE").write_text("MIT OR Apache-2.0")
    assert not crates.has_full_text(tmp_path)
    (tmp_path / "LICENSE-APACHE").write_text((ROOT / "LICENSE").read_text())
    assert crates.has_full_text(tmp_path)

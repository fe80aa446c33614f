"""Follows the guides' steps for the release tarball, while things go wrong.

The tarball is tiny, and systemctl only records its calls. tests/deploy has the real ones.
"""

import subprocess
from pathlib import Path

import pytest

from kvnode import __version__
from tests.support.checkers.pages import shell_blocks
from tests.support.paths import ROOT

INSTALLING, UPGRADING = (
    shell_blocks((ROOT / f"docs/guides/{name}.md").read_text(), depth=3)
    for name in ("install", "upgrade")
)
_, INSTALL = INSTALLING["Install it on a server"]
UNPACK, SWITCH = UPGRADING["With systemd"]

NEW = f"kvnode-{__version__}"
SHELL = """
umask 077
systemctl() { echo "$1" >>calls; }
sync() { :; }
programs() {  # FOLDER EXIT-STATUS
  for name in kvnode python3; do echo "exit $2" | install -D /dev/stdin $1/bin/$name; done
}
"""
FULL_DISK = "ulimit -c 0 -f 8\n"
WITH_ARCHIVE = "programs opt/kvnode-old 0; ln -s kvnode-old opt/kvnode\n"


def paste(root: Path, lines: str) -> list[str]:
    """Goes on after errors, as a terminal does. Returns what systemctl was told to do."""
    lines = lines.replace(" /", f" {root}/").replace("\n/", f"\n{root}/")
    script = SHELL + lines.replace("NEW-VERSION", __version__)
    (root / "calls").write_text("")
    subprocess.run(["bash", "-c", script], cwd=root, env={"PATH": "/usr/bin:/bin"}, timeout=60)
    return (root / "calls").read_text().split()


@pytest.fixture
def root(tmp_path: Path) -> Path:
    pack = f"""
        mkdir -p opt usr/local/bin
        programs {NEW} 0; seq 9999 >{NEW}/lib
        ARCHIVE={NEW}-linux-$(uname -m).tar.gz
        tar --sort=name -czf $ARCHIVE {NEW}; sha256sum $ARCHIVE >$ARCHIVE.sha256
    """
    paste(tmp_path, pack)
    return tmp_path


@pytest.mark.parametrize(
    ("before", "steps", "calls"),
    [
        ("", INSTALL, []),
        (WITH_ARCHIVE, UNPACK + SWITCH, ["restart"]),
    ],
    ids=["install", "upgrade"],
)
def test_a_full_disk_stops_no_node_and_a_second_try_works(
    root: Path, before: str, steps: str, calls: list[str]
) -> None:
    assert paste(root, before + FULL_DISK + steps) == []
    assert paste(root, steps) == calls
    assert (root / "opt/kvnode/lib").read_text().endswith("9999\n")
    assert (root / "opt/kvnode").stat().st_mode & 0o777 == 0o755


@pytest.mark.parametrize(("status", "calls"), [(0, ["restart"]), (1, [])])
def test_a_downgrade_needs_a_version_that_runs(root: Path, status: int, calls: list[str]) -> None:
    assert paste(root, f"{WITH_ARCHIVE}programs opt/kvnode-1.0 {status}; V=1.0\n{SWITCH}") == calls

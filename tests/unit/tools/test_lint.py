"""The checks of `make lint` find what they are meant to find."""

from pathlib import Path

import pytest

from tools import checks, layers


@pytest.fixture
def core(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty folder of _core, in a tree that the checks read instead of the project."""
    monkeypatch.setattr(checks, "ROOT", tmp_path)
    folder = tmp_path / "kvnode/_core/wal"
    folder.mkdir(parents=True)
    return folder


def test_cython_outside_core_must_not_import_upward(core: Path) -> None:
    folder = core.parents[1] / "raft"
    folder.mkdir()
    (folder / "codec.pyx").write_text("from . import types\nfrom kvnode.server import loop\n")
    assert checks.check_layers() == [
        "kvnode/raft/codec.pyx: raft must not import kvnode.server.loop"
    ]


@pytest.mark.parametrize("suffix", [".pyx", ".pxd", ".pyi", ".py"])
@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("from kvnode.raft.node import RaftNode", "kvnode.raft.node.RaftNode"),
        ("from kvnode.net.link cimport (\n    Peer as P,  # a, b\n)", "kvnode.net.link.Peer"),
        ("from kvnode import base, \\\n    server", "kvnode.server"),
        ("from ...net import frames", "kvnode.net.frames"),
        ("def f():\n    import os, kvnode.proto as proto", "kvnode.proto"),
        ("cimport kvnode.basement", "kvnode.basement"),
        ("import kvnode", "kvnode"),
        ("from kvnode._core.mvcc.records cimport Record", "kvnode._core.mvcc.records.Record"),
        ("from .. import storage", "kvnode._core.storage"),  # in the same row
        ("cimport kvnode._core.bytes_and_more", "kvnode._core.bytes_and_more"),
    ],
)
def test_core_must_not_import_upward(core: Path, suffix: str, text: str, name: str) -> None:
    allowed = "from kvnode.base import a\nfrom kvnode._core.bytes cimport b\nfrom . import c\n"
    (core / f"log{suffix}").write_text(allowed + text)
    assert checks.check_layers() == [
        f"kvnode/_core/wal/log{suffix}: _core.wal must not import {name}"
    ]


@pytest.mark.parametrize(
    ("place", "package", "name"),
    [
        ("backup/a.py", "kvnode._core.mvcc.range_reader", "RangeReader"),
        ("loadgen/a.pyx", "kvnode._core.state", "machine"),
        ("server/a.pyx", "kvnode.client.concurrency", "forks"),
        ("server/a.py", "kvnode.loadgen.sending.tally", "Tally"),
        ("net/a.py", "kvnode._core.wal", "wal_records"),
        ("server/a.py", "kvnode", "Client"),
    ],
)
def test_a_product_must_not_import_the_other(
    core: Path, place: str, package: str, name: str
) -> None:
    path = core.parents[1] / place
    path.parent.mkdir()
    path.write_text(f"from kvnode._core.codec import messages\nfrom {package} import {name}\n")
    assert checks.check_layers() == [
        f"kvnode/{place}: {package}.{name} belongs to the other product"
    ]


def test_a_new_folder_of_core_needs_a_layer(core: Path) -> None:
    (core.rename(core.with_name("logs")) / "a.pyx").touch()
    assert checks.check_layers() == [
        "kvnode/_core/logs/a.pyx: add its package to LAYERS in tools/layers.py"
    ]


@pytest.mark.parametrize("package", [package for row in layers.LAYERS for package in row])
def test_each_layer_exists(package: str) -> None:
    path = Path(checks.ROOT, "kvnode", *package.split("."))
    assert (path / "__init__.py").exists() or path.with_suffix(".py").exists()


def test_a_cycle_through_a_stub_is_found(core: Path) -> None:
    (core / "a.pxd").write_text("from kvnode._core.wal.b cimport B")
    assert not checks.check_cycles()
    (core / "b.pyi").write_text("from kvnode._core.wal import a")
    assert checks.check_cycles()


@pytest.mark.parametrize("parent", ["server", "client", "server/gateway/http"])
@pytest.mark.parametrize(("suffix", "keyword"), [(".py", "import"), (".pyx", "cimport")])
def test_a_cycle_between_folders_is_found(core, parent, suffix, keyword):
    top, package = core.parents[1] / parent, f"kvnode.{parent.replace('/', '.')}"
    for folder in "relay", "supervisor/nested":
        (top / folder).mkdir(parents=True)
    (top / "relay/a.py").write_text("from .b import B\nfrom ..supervisor.c import C")
    assert not checks.check_cycles()
    (top / f"supervisor/nested/d{suffix}").write_text(f"from {package}.relay.b {keyword} B")
    assert checks.check_cycles()


@pytest.mark.parametrize(
    ("call", "findings"),
    [
        ("path.rename(new)", 1),
        ("path.replace(Path(folder, name))", 1),
        ("path.replace(target=new)", 1),
        ("text.replace(old, new)", 0),
        ("moment.replace(tzinfo=UTC)", 0),
        ("dataclasses.replace(row, name=new)", 0),
    ],
)
def test_a_rename_by_pathlib_is_found(
    call: str, findings: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checks, "ROOT", tmp_path)
    (tmp_path / "kvnode").mkdir()
    (tmp_path / "kvnode/a.py").write_text(call)
    assert len(checks.check_renames()) == findings


@pytest.mark.parametrize(
    ("call", "findings"),
    [
        ("(folder / name).exists()", 1),
        ("path.is_dir(follow_symlinks=False)", 1),
        ("path.is_file()", 1),
        ("entry.is_file()", 0),
        ("Log.exists(disk, path)", 0),
        ("exists(path)", 0),
    ],
)
def test_a_query_of_pathlib_that_hides_errors_is_found(
    call: str, findings: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checks, "ROOT", tmp_path)
    (tmp_path / "kvnode").mkdir()
    (tmp_path / "kvnode/a.py").write_text(call)
    assert len(checks.check_file_types()) == findings


@pytest.mark.parametrize(
    ("text", "is_found"),
    [
        ("# Returns NULL.\ncdef Node *find(int key) noexcept", True),
        ("# These return NULL.\n\ncdef Node *find(int key)", True),
        ("cdef class A:\n    # Slow.\n    @cython.locals(a=int)\n    cpdef find(self)", True),
        ("cdef Node *find(int key)  # or NULL", True),
        ("cdef Node *find(\n    int key,  # not 0\n) noexcept", True),
        ("# --- lookups ---\n\ncdef Node *find(int key)", False),
        ("cdef int size  # in bytes\ncdef Node *find(int key)", False),
        ("cdef inline int size():\n    # A local.\n    cdef Node *node = find(1)", False),
        ("# A node.\ncdef class Node(Base):\n    # In bytes.\n    cdef int size", False),
        ("# Returns NULL.\ncdef inline Node *find(\n    int key\n):  # a\n    return NULL", False),
    ],
)
def test_a_contract_in_a_pxd_is_found(core: Path, text: str, is_found: bool) -> None:
    (core / "a.pxd").write_text(text + "\n")
    finding = "kvnode/_core/wal/a.pxd: move the comment on find to the function's docstring"
    assert checks.check_contracts() == ([finding] if is_found else [])


@pytest.mark.parametrize("suffix", [".py", ".pyx"])
def test_only_code_counts_toward_the_size_of_a_module(core: Path, suffix: str) -> None:
    limit, path = checks.LINES_MAX[suffix], core / f"a{suffix}"
    comments = '"""A summary.\n\nMore.\n"""\n    # A comment.\n'
    code = 'text = """\n# in a string\n"""\n' + "a = 1  # one\n" * (limit - 3)
    path.write_text(comments + code)
    assert not checks.check_sizes()
    path.write_text(comments + code + "a = 2\n")
    assert checks.check_sizes() == [
        f"kvnode/_core/wal/a{suffix}: {limit + 1} lines, but the limit is {limit}"
    ]

"""Bad data directories, ports and requests produce a clear error that says what to do."""

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError
from kvnode.client.client import Client
from kvnode.client.messages import put_request, range_request
from kvnode.server.bootstrap.identity import read_identity_file, write_identity_file
from kvnode.server.process import NodeLayout
from kvnode.storage.flush_position import VERSION
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import CLI, Node
from tests.support.servers.process import free_base_port


@pytest.fixture(scope="module")
def used(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns the data directory of a stopped node that holds one key."""
    node = Node(tmp_path_factory.mktemp("used") / "data")
    node.start()
    with Client(node.endpoint) as client:
        client.put(b"kept", b"safe")
    node.stop()
    return node.data_dir


def fails(data: Path, *flags: str) -> str:
    """Starts a node that is expected to fail and returns its output."""
    node = Node(data, *flags)
    try:
        node.start(20)
    except RuntimeError as error:
        return str(error)
    node.stop()
    raise AssertionError("the node started unexpectedly")


def member(data: Path) -> Path:
    return data / "member"


def newer(data: Path) -> None:
    layout = NodeLayout(str(data), "")
    write_identity_file(layout, read_identity_file(layout) | {"format": 99, "version": "9.9"})


def no_log(data: Path) -> None:
    shutil.rmtree(member(data) / "wal")


def no_database(data: Path) -> None:
    (member(data) / "state" / "00000001" / "data.mdb").unlink()


def no_generation(data: Path) -> None:
    shutil.rmtree(member(data) / "state" / "00000001")


def no_current(data: Path) -> None:
    (member(data) / "state" / "CURRENT").unlink()
    shutil.copytree(member(data) / "state/00000001", member(data) / "state/00000002")


def no_identity(data: Path) -> None:
    (member(data) / "identity.json").unlink()


def corrupted_identity(data: Path) -> None:
    (member(data) / "identity.json").write_bytes(b"\x00\xff{")


def corrupted_position(data: Path) -> None:
    path = member(data) / "state" / "00000001" / "flushed"
    raw = path.read_bytes()
    path.write_bytes(raw[:-1] + bytes([raw[-1] ^ 1]))


def short_database(data: Path) -> None:
    path = member(data) / "state" / "00000001" / "data.mdb"
    os.truncate(path, path.stat().st_size - 4096)


def corrupted_log(data: Path) -> None:
    path = min((member(data) / "wal").glob("*.log"), default=None) or min(
        p for p in (member(data) / "wal").iterdir() if not p.name.startswith("spare")
    )
    raw = bytearray(path.read_bytes())
    raw[100] ^= 1
    path.write_bytes(raw)


DIRECTORIES: list[tuple[Callable[[Path], None], tuple[str, ...], str]] = [
    (newer, (), r"written by kvnode 9\.9.*use that version"),
    (no_log, (), r"there is no WAL: mount its disk, or restore a backup.*--salvage"),
    (no_database, (), r"data\.mdb.*restore"),
    (no_generation, (), r"CURRENT names generation 1, which is missing: .*restore"),
    (no_current, (), r"CURRENT is missing.*move all away"),
    (no_identity, (), r"identity\.json is missing.*--salvage"),
    (corrupted_identity, (), r"identity\.json is corrupt.*--salvage"),
    (corrupted_position, (), r"flushed.*last flush is corrupt"),
    (short_database, (), r"shorter than at its last flush.*restore"),
    (corrupted_log, (), r"wal.*--salvage"),
]


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize(
    ("corruption", "flags", "said"), DIRECTORIES, ids=lambda v: getattr(v, "__name__", None)
)
def test_data_directories(
    used: Path,
    tmp_path: Path,
    corruption: Callable[[Path], None],
    flags: tuple[str, ...],
    said: str,
) -> None:
    data = tmp_path / "data"
    shutil.copytree(used, data)
    corruption(data)
    before = {p: p.read_bytes() for p in member(data).rglob("*") if p.is_file()}
    for _ in range(2):  # A service manager tries again.
        text = fails(data, *flags)
        assert re.search(said, text, re.S), text
        assert "Traceback" not in text, text
    for path, content in before.items():
        if path.name == "data.mdb" or "wal" in path.parts:
            assert path.read_bytes() == content, f"{path} was changed"


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("members", [1, 2])
def test_another_format_is_refused_and_left_alone(tmp_path: Path, members: int) -> None:
    """A member of a cluster must not mistake it for corruption, and replace it."""
    with serving(Cluster(tmp_path, members)) as cluster:
        node = cluster.nodes[0]
    folder = member(node.data_dir) / "state" / "00000001"
    body = b"KVNFLUSH" + bytes([VERSION + (1 if members == 1 else -1)]) + bytes(27)
    (folder / "flushed").write_bytes(body + crc32c(body).to_bytes(4, "little"))

    def files() -> dict[Path, bytes]:
        return {p: p.read_bytes() for p in member(node.data_dir).rglob("*") if p.is_file()}

    before = files()
    node.begin()
    assert node.wait_end() == 2
    done = subprocess.run(
        [*CLI, "verify", str(node.data_dir)], capture_output=True, text=True, env=node.env
    )
    assert done.returncode != 0
    for text in ("\n".join(node.tail), done.stderr):
        assert re.search(rf"has format \d, this kvnode reads .* {VERSION}:", text), text
        assert "Traceback" not in text and " corrupt" not in text, text
    after = files()
    assert [path for path in before | after if before.get(path) != after.get(path)] == []


def test_directory_in_use(used: Path, tmp_path: Path) -> None:
    data = tmp_path / "data"
    shutil.copytree(used, data)
    node = Node(data)
    node.start()
    text = fails(data)
    assert f"in use by another node (pid {node.pid}): stop it" in text, text
    with Client(node.endpoint) as client:
        assert client.get(b"kept").value == b"safe"
    done = subprocess.run([*CLI, "verify", str(data)], capture_output=True, text=True, env=node.env)
    assert done.returncode != 0 and "stop it first" in done.stderr, done.stderr
    node.stop()
    node.fsck()


def test_a_file_instead_of_a_folder(tmp_path: Path) -> None:
    path = tmp_path / "data"
    path.write_text("not a folder")
    assert "is not a directory: choose another --data-dir" in fails(path)
    assert path.read_text() == "not a folder"


def test_unwritable(tmp_path: Path) -> None:
    """Uses a read-only mount, which even root cannot write to."""
    if os.geteuid() != 0 or shutil.which("mount") is None:
        pytest.skip("needs root and mount")
    path = tmp_path / "ro"
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "ro", "tmpfs", str(path)], check=True)
    try:
        text = fails(path / "data")
    finally:
        subprocess.run(["umount", "-l", str(path)], check=True)
    assert "can't use" in text and "Read-only file system" in text, text


def test_busy_port(tmp_path: Path) -> None:
    """A busy native port is an error if it was configured, but only a warning by default."""
    clients = free_base_port(4)
    native = clients + 3  # the default
    with socket.create_server(("127.0.0.1", native)):
        text = fails(tmp_path / "asked", "--listen-zmq-urls", f"tcp://127.0.0.1:{native}")
        assert "Address already in use" in text and "set --listen-zmq-urls" in text, text
        node = Node(tmp_path / "default")
        at = node.argv.index("--listen-zmq-urls")
        del node.argv[at : at + 2]
        at = node.argv.index("--listen-client-urls")
        node.argv[at + 1] = f"http://127.0.0.1:{clients}"
        node.start()
        said = "\n".join(node.tail)
        node.stop()
    assert "THE NATIVE PROTOCOL IS NOT SERVED" in said, said


def test_listen_errors_give_specific_advice(tmp_path: Path) -> None:
    """A port in use and an address of another machine produce different advice."""
    with socket.create_server(("127.0.0.1", 0)) as sock:
        port = sock.getsockname()[1]
        text = fails(tmp_path / "busy", "--listen-client-urls", f"http://127.0.0.1:{port}")
        assert "Address already in use; stop what uses it" in text, text
    text = fails(tmp_path / "away", "--listen-client-urls", "http://192.0.2.1:2379")
    assert "set --listen-client-urls to an address of this machine" in text, text


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    node = Node(tmp_path_factory.mktemp("requests") / "data", "--max-request-bytes", "100KiB")
    node.start()
    with Client(node.endpoint) as client:
        for _ in range(3):
            revision = client.put(b"k", b"v").header.revision
        client.compact(revision - 1)
        yield client
        assert client.get(b"k").version == 3
    node.stop()
    node.fsck()


@pytest.mark.parametrize(
    ("kind", "body", "code", "text"),
    [
        (Kind.PUT, put_request(b"", b"v"), Code.EMPTY_KEY, "key is not provided"),
        (Kind.PUT, put_request(b"k", b"v" * 102_400), Code.REQUEST_TOO_LARGE, "too large"),
        (Kind.RANGE, range_request(b"k", revision=99), Code.FUTURE_REV, "future revision"),
        (Kind.RANGE, range_request(b"k", revision=1), Code.COMPACTED, "has been compacted"),
        (Kind.RANGE, range_request(b""), Code.EMPTY_KEY, "key is not provided"),
        (Kind.COMPACT, b"\x08\x63", Code.FUTURE_REV, "future revision"),
        (Kind.COMPACT, b"\x08\x01", Code.COMPACTED, "has been compacted"),
        (Kind.PUT, b"\xff\xfe", Code.MALFORMED, "valid message"),
        (Kind.TXN, b"\x0a\x7f", Code.MALFORMED, "valid message"),
    ],
)
def test_requests(client: Client, kind: Kind, body: bytes, code: Code, text: str) -> None:
    with pytest.raises(RequestError, match=text) as raised:
        client.call(kind, body)
    assert raised.value.code == code

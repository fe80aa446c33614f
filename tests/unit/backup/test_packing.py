"""A small file can't make a reader take much memory or time."""

from __future__ import annotations

import hashlib
import tracemalloc
from pathlib import Path

import pytest
from pyrage import x25519

from kvnode.backup.encryption import AgeKeys
from kvnode.backup.packing import FREE_BYTES, PackedFiles, zstd
from kvnode.backup.storage import Folder
from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.limits import MIB


@pytest.fixture
def keys(tmp_path: Path) -> AgeKeys:
    identity = x25519.Identity.generate()
    (tmp_path / "key").write_text(str(identity))
    return AgeKeys([str(identity.to_public())], [str(tmp_path / "key")])


@pytest.mark.parametrize("extension", [".zst", ".zst.age"])
def test_a_bomb_is_refused_early(tmp_path: Path, keys: AgeKeys, extension: str) -> None:
    stored = zstd.compress(bytes(64 * MIB))
    if extension.endswith(".age"):
        stored = keys.encrypt(stored)
    name = f"a-{hashlib.sha256(stored).hexdigest()}{extension}"
    (tmp_path / name).write_bytes(stored)
    tracemalloc.start()
    try:
        with pytest.raises(CorruptionError, match="too large"):
            PackedFiles(Folder(str(tmp_path)), keys).read(name, 1 << 31)
        assert tracemalloc.get_traced_memory()[1] < 8 * MIB
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("size", [0, FREE_BYTES, FREE_BYTES + 5555, 16 * MIB + 1])
def test_whatever_is_written_can_be_read(tmp_path: Path, keys: AgeKeys, size: int) -> None:
    files, data = PackedFiles(Folder(str(tmp_path)), keys), bytes(size)
    name = files.write("a", data)
    assert files.read(name, size) == data
    assert zstd.decompress(keys.decrypt(files.check(name), name)) == data


def test_the_list_of_recipients_is_bounded(keys: AgeKeys) -> None:
    version, *stanza, rest = keys.encrypt(b"").split(b"\n", 3)
    with pytest.raises(CorruptionError, match="header"):
        keys.decrypt(b"\n".join([version, *stanza * 1000, rest]), "a")
    with pytest.raises(CallerError, match="too many"):
        AgeKeys([str(x25519.Identity.generate().to_public())] * 400)

"""Encrypted backups: what the storage shows, who can read them, and what a wrong key is told."""

import hashlib
import io
import json
import random
import shutil
import subprocess
from pathlib import Path

import pytest
from pyrage import x25519

from kvnode.backup.files import archive as module
from kvnode.backup.files.archive import Archive, Backup
from kvnode.backup.files.compressed_files import CompressedFiles
from kvnode.backup.files.encryption import AgeKeys, NoKeyError
from kvnode.backup.files.storage import Folder
from kvnode.base.errors import CorruptionError
from kvnode.cli.main import run
from tests.support.servers.node import CLI

SNAPSHOT = random.Random(7).randbytes(2500)  # zstd stores random bytes as they are


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PART_BYTES", 1000)


def new_key(path: Path) -> str:
    """Writes an identity file as age-keygen does, and returns the recipient."""
    identity = x25519.Identity.generate()
    path.write_text(f"# public key: {identity.to_public()}\n{identity}\n")
    return str(identity.to_public())


def add(folder: Path, *recipients: str, taken: int = 0) -> Backup:
    return Archive(Folder(str(folder)), AgeKeys(recipients)).add(
        io.BytesIO(SNAPSHOT), Backup(taken, "c", 9, 1, 5, bytes=len(SNAPSHOT), version="3.7.0")
    )


def reader(folder: Path, *identities: Path) -> Archive:
    return Archive(Folder(str(folder)), AgeKeys((), map(str, identities)))


@pytest.mark.smoke
def test_each_recipient_decrypts_alone(tmp_path: Path) -> None:
    files = [tmp_path / "first", tmp_path / "second"]
    backup = add(tmp_path, *map(new_key, files))
    for file in files:
        assert b"".join(reader(tmp_path, file).read(backup)) == SNAPSHOT


@pytest.mark.slow(seconds=8)
def test_plain_text_is_not_added_to_an_encrypted_archive(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    add(tmp_path, new_key(tmp_path / "key"))
    backup = ["backup", f"--archive={tmp_path}", "--endpoints=http://127.0.0.1:1"]
    assert run(backup) == 1 and "pass --encrypt-to" in capfd.readouterr().err
    done = subprocess.run([*CLI, *backup, "--follow"], capture_output=True, text=True, timeout=60)
    assert done.returncode == 1 and "pass --encrypt-to" in done.stderr


def test_an_ssh_key_is_a_recipient(tmp_path: Path) -> None:
    if not shutil.which("ssh-keygen"):
        pytest.skip("ssh-keygen is missing")
    subprocess.run(["ssh-keygen", "-qted25519", "-N", "", "-f", tmp_path / "id"], check=True)
    backup = add(tmp_path, (tmp_path / "id.pub").read_text())
    assert b"".join(reader(tmp_path, tmp_path / "id").read(backup)) == SNAPSHOT


@pytest.mark.parametrize("encrypted", [True, False])
def test_the_storage_shows_no_plain_text_and_no_hash_of_it(tmp_path: Path, encrypted: bool) -> None:
    """The unencrypted case shows that these checks can fail."""
    folder, recipients = tmp_path / "backups", [new_key(tmp_path / "key")] * encrypted
    first, second = add(folder, *recipients), add(folder, *recipients)
    stored = b"".join(bytes(path) + path.read_bytes() for path in folder.rglob("*.*"))
    assert (SNAPSHOT[1200:1216] not in stored) == encrypted
    # If a name depended only on the data, it would confirm a guess.
    assert set(first.parts).isdisjoint(second.parts) == encrypted


def test_corruption_is_found_without_a_key_and_is_not_called_a_wrong_key(tmp_path: Path) -> None:
    backup = add(tmp_path, new_key(tmp_path / "key"))
    archives = reader(tmp_path), reader(tmp_path, tmp_path / "key")
    for path in sorted((tmp_path / backup.name).glob("0*")):
        data = path.read_bytes()
        for corrupted in (data[:40] + bytes([data[40] ^ 1]) + data[41:], data[:-1], b"", None):
            path.unlink() if corrupted is None else path.write_bytes(corrupted)
            for archive in archives:
                with pytest.raises(CorruptionError, match=path.name):
                    archive.verify(backup)
        path.write_bytes(data)
    assert [archive.verify(backup) for archive in archives] == [False, True]
    (tmp_path / f"{backup.name}.json").write_text(
        json.dumps(vars(backup) | {"parts": backup.parts[:-1]})
    )
    for archive in archives:
        with pytest.raises(CorruptionError, match="size does not match"):
            archive.verify(archive.backups()[0])


def test_a_forged_file_is_refused(tmp_path: Path) -> None:
    """Its checksum is right, but it is not what its name says, or it is too large."""
    files = CompressedFiles(
        Folder(str(tmp_path)), AgeKeys([new_key(tmp_path / "k")], [f"{tmp_path}/k"])
    )
    for extension in (".zst", ".zst.age"):
        for data in (b"", b"junk" * 9):
            name = f"forged-{hashlib.sha256(data).hexdigest()}{extension}"
            files.storage.write(name, data)
            with pytest.raises(CorruptionError, match=name):
                files.read(name, 1000)
    assert files.read(files.write("full", bytes(1000)), 1000) == bytes(1000)
    with pytest.raises(CorruptionError, match="too large"):
        files.read(files.write("bomb", bytes(1001)), 1000)


@pytest.mark.smoke
def test_a_missing_or_wrong_key_says_so(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The key was changed between two backups."""
    old = add(tmp_path, new_key(tmp_path / "old"), taken=1)
    new = add(tmp_path, new_key(tmp_path / "new"), taken=2)
    with pytest.raises(NoKeyError, match="no private key is given; pass keys=AgeKeys"):
        next(reader(tmp_path).read(old))
    verify = ["backup", "verify", "--archive", str(tmp_path)]
    assert run(verify) == 0
    assert capfd.readouterr().out.count("intact by its checksums") == 2
    monkeypatch.setenv("KVNODE_IDENTITY", f"{tmp_path}/new")
    assert run(verify) == 1
    out, err = capfd.readouterr()
    assert out == f"{new.name}: intact\n" and f"{old.name}: the private key does not fit" in err
    assert run([*verify, f"--identity={tmp_path}/old", f"--identity={tmp_path}/new"]) == 0
    data = tmp_path / "data"
    assert run(["backup", "restore", old.name, f"--archive={tmp_path}", f"--data-dir={data}"]) == 1
    assert "the private key does not fit" in capfd.readouterr().err and not data.exists()


def test_a_bad_key_is_refused_at_once_and_no_secret_is_shown(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    public, secret = new_key(tmp_path / "key"), str(x25519.Identity.generate())
    (tmp_path / "public").write_text(public)
    (tmp_path / "cut").write_text(secret[:-1])
    (tmp_path / "empty").touch()
    for words, message in [
        (["--encrypt-to", ""], "it is empty"),
        (["--encrypt-to", public, "--encrypt-to", ""], "it is empty"),
        (["--encrypt-to", ","], "is not a public key"),
        (["--encrypt-to", public[:-1]], "is not a public key"),
        (["--encrypt-to", secret], "is a private key"),
        (["--encrypt-to", f"# a comment\n{secret}"], "is a private key"),
        (["verify", "--identity", secret], "give the name of its file"),
        (["verify", "--identity", f"{tmp_path}/absent"], "cannot read the identity"),
        *(
            (["verify", "--identity", f"{tmp_path}/{name}"], "is not a private key")
            for name in ("public", "cut", "empty")
        ),
    ]:
        assert run(["backup", *words, "--archive", f"{tmp_path}/backups"]) != 0
        error = capfd.readouterr().err
        assert message in error and secret[20:40] not in error, words
    assert not (tmp_path / "backups").exists()

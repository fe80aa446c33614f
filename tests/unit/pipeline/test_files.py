"""Finding the files of a source, and sorting its records."""

import errno
import os
import pickle
import random
from pathlib import Path

import pytest

from kvnode.pipeline import Files, SourceError, sorter, spool
from kvnode.pipeline.keys import Exclusions
from kvnode.pipeline.source.kinds import read_source
from kvnode.pipeline.source.options import ReadOptions
from tests.support.files.pipeline_sources import pairs, read, read_text, write_files


def test_keys_of_a_document_go_below_its_path(tmp_path: Path) -> None:
    write_files(
        tmp_path,
        {
            "app.v1.YML": "a: 1",
            "db.env": "B=2",
            "db/hosts.json": '["x"]',
            "README": "",
            ".old.yml": "a: 1",
            "db/rows.jsonl": '{"key":"own","value":"3"}',
            ".github/ci.yml": "on: push",
        },
    )
    contents = read(Files(tmp_path), b"/p/")
    assert pairs(contents) == {
        b"/p/app.v1/a": b"1",
        b"/p/db/B": b"2",
        b"/p/db/hosts": b'["x"]',
        b"/p/own": b"3",
    }


def test_one_key_in_two_files(tmp_path: Path) -> None:
    write_files(tmp_path, {"z.env": "a=1", "b.env": "\na=2"})
    files = Files(tmp_path / "z.env", tmp_path / "b.env")
    [problem] = read(files).problems
    assert f"{tmp_path}/z.env:1 and {tmp_path}/b.env:2" in problem.reason
    assert [record.value for record in read(files, override=True).records] == [b"2"]


def test_a_file_as_a_value_keeps_its_bytes(tmp_path: Path) -> None:
    write_files(tmp_path, {"a.yml": "  - a\r\n", ".b": "\ufeffb\n\n", ".git/HEAD": ""})
    assert pairs(read(Files(tmp_path, format="files"))) == {
        b"a.yml": b"  - a\r\n",
        b".b": b"\xef\xbb\xbfb\n\n",
    }
    assert pairs(read(Files(tmp_path, format="files", strip_newline=True))) == {
        b"a.yml": b"  - a",
        b".b": b"\xef\xbb\xbfb\n",
    }


def test_text_without_an_extension_needs_a_format() -> None:
    with pytest.raises(SourceError, match=r"Files\(format=\)"):
        read_text('a="x"', "input")
    assert pairs(read_text('a="x"', "input", "properties")) == {b"a": b'"x"'}


@pytest.mark.parametrize(
    ("name", "text", "key"),
    [
        ("page.json", '{"header": {"revision": 3}}', b"header/revision"),
        ("app.json", '{"kvs": {"replicas": 3}}', b"kvs/replicas"),
        (".env.production", "A=3", b"A"),
    ],
)
def test_ordinary_files_are_recognized(name: str, text: str, key: bytes) -> None:
    assert pairs(read_text(text, name)) == {key: b"3"}


def test_files_for_kubernetes_are_plain_documents(tmp_path: Path) -> None:
    write_files(
        tmp_path,
        {
            "kustomization.yaml": "apiVersion: v1beta1\nkind: Kustomization",
            "pod.json": '{"kind": "Pod", "metadata": {"name": "a"}}',
        },
    )
    assert pairs(read(Files(tmp_path))) == {
        b"kustomization/apiVersion": b"v1beta1",
        b"kustomization/kind": b"Kustomization",
        b"pod/kind": b"Pod",
        b"pod/metadata/name": b"a",
    }


def test_a_file_name_cannot_forge_a_line_of_the_log(tmp_path: Path) -> None:
    write_files(tmp_path, {"a\n::stop\x1b.yml": "[", "b\n::stop\x1b": ""})
    with pytest.raises(SourceError) as raised:
        read(Files(tmp_path))
    assert len(raised.value.problems) == 2
    for message in raised.value.problems:
        assert str(message).isprintable() and "::stop" in str(message)


def test_mounted_config_map(tmp_path: Path) -> None:
    write_files(tmp_path / "..2026_01_01", {"a": "1", "db/url": "2"})
    for name, target in {"..data": "..2026_01_01", "a": "..data/a", "db": "..data/db"}.items():
        (tmp_path / name).symlink_to(target)
    assert pairs(read(Files(tmp_path, format="files"))) == {b"a": b"1", b"db/url": b"2"}


def test_what_cannot_be_read_is_never_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_files(tmp_path, {"a.yml": "a: 1", "closed/b.yml": "b: 1"})
    (tmp_path / "dangling").symlink_to("nowhere")
    (tmp_path / "loop").symlink_to(".")
    os.mkfifo(tmp_path / "pipe.yml")
    list_folder = os.listdir

    def refuse_closed(path: str) -> list[str]:  # a mode would not stop root
        if path.endswith("closed"):
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return list_folder(path)

    monkeypatch.setattr(os, "listdir", refuse_closed)
    with pytest.raises(SourceError) as caught:
        read(Files(tmp_path, tmp_path / "typo"))
    assert {Path(problem.source).name: problem.reason for problem in caught.value.problems} == {
        "closed": "Permission denied",
        "dangling": "a link to nothing",
        "loop": "this link makes a loop; remove it",
        "pipe.yml": "not a regular file",
        "typo": "no such file or folder",
    }
    assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)  # noqa: S301


@pytest.mark.parametrize("override", [False, True])
def test_sorting_through_temporary_files(override: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorter, "PIPELINE_RUN_BYTES", 20_000)
    monkeypatch.setattr(sorter, "PIPELINE_PAGE_BYTES", 200)
    monkeypatch.setattr(spool, "PIPELINE_SPOOL_BYTES", 1000)
    rng = random.Random(1)
    given = [
        (b"%d" % rng.randrange(1500), rng.randbytes(rng.choice([1, 9, 500]))) for _ in range(2000)
    ]
    options = ReadOptions(b"", 1000, override=override, skip_invalid=True)
    contents = read_source(given, Exclusions(b"", ()), options)
    expected = sorted(dict(given if override else reversed(given)).items())
    assert [(record.key, record.value) for record in contents.records] == expected
    assert len(contents.problems) == (0 if override else len(given) - len(expected))


SOPS_MAC = "ENC[AES256_GCM,data:p673w==,iv:YY=,tag:UQ=,type:str]"


@pytest.mark.parametrize("format", [None, "files"])
@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        (
            "a.properties",
            "version https://git-lfs.github.com/spec/v1\noid sha256:4d\nsize 9\n",
            "LFS",
        ),
        ("a.jsonl", "version https://git-lfs.github.com/spec/v1\noid sha256:4d\nsize 9\n", "LFS"),
        ("a.properties", "/annex/objects/SHA256E-s9--4d.properties\n", "git-annex"),
        ("a.properties", b"\0GITCRYPT\0\x9a\xf1=\n\x07", "git-crypt"),
        ("a.properties", "$ANSIBLE_VAULT;1.1;AES256\n6231\n", "Ansible"),
        ("a.properties", "age-encryption.org/v1\n-> X25519 a\n", "age"),
        ("a.env", "U2FsdGVkX1+abc=\n", "transcrypt"),
        ("a.yml", f"a: x\nsops:\n    mac: {SOPS_MAC}\n", "SOPS"),
        ("a.json", f'{{"a": "x", "sops": {{"mac": "{SOPS_MAC}"}}}}', "SOPS"),
        ("a.env", f"a=x\nsops_mac={SOPS_MAC}\n", "SOPS"),
    ],
)
def test_a_file_that_is_not_really_there(
    name: str, text: str | bytes, reason: str, format: str | None, tmp_path: Path
) -> None:
    write_files(tmp_path, {name: text})
    with pytest.raises(SourceError, match=reason):  # although invalid records are skipped
        read(Files(tmp_path, format=format))
    assert pairs(read(Files(tmp_path, format="files", allow_encrypted=True)))


def test_junk_is_not_a_properties_file() -> None:
    with pytest.raises(SourceError, match=r":2: .*binary data"):
        read_text("a=1\n\x9a\0\xf1", "a.properties")
    contents = read_text("a=1\n<<<<<<< HEAD\nb=1\n=======\nb=2", "a.properties")
    assert [problem.line for problem in contents.problems] == [2] and not pairs(contents)


def test_a_submodule_that_is_not_checked_out(tmp_path: Path) -> None:
    write_files(tmp_path, {".gitmodules": '[submodule "x"]\n\tpath = c/shared\n', "c/a.env": "a=1"})
    (tmp_path / "c/empty").mkdir()
    assert pairs(read(Files(tmp_path / "c")))
    (tmp_path / "c/shared").mkdir()
    with pytest.raises(SourceError, match="c/shared: this git submodule"):
        read(Files(tmp_path / "c"))

"""A gzip file is read completely or refused, and cannot expand without bound."""

import random
from gzip import compress
from pathlib import Path

import pytest

from kvnode.pipeline import Files, SourceError, validate
from tests.support.files.pipeline_sources import pairs, read, read_text, write_files

CSV = b"sku\na\n"
ROW = b'{"sku":"a"}'
RECORD = b'{"key":"a","value":"1"}\n'


@pytest.fixture(autouse=True)
def small_allowance(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("kvnode.pipeline.formats.reading._EXPANSION_BYTES", 10_000)


def table(data: bytes, name: str = "a.csv.gz") -> dict[bytes, bytes]:
    """Reads a folder with one file, and skips invalid records."""
    write_files("t", {name: data})
    return pairs(read(Files("t", key_template="{sku}")))


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("A.CSV.GZ", CSV),
        ("a.tsv.gz", CSV),
        ("a.csv", CSV),
        ("a.ndjson.gz", ROW),
        ("a.json.gz", ROW),
    ],
)
def test_names_members_and_padding(name: str, text: bytes) -> None:
    members = compress(b"\xef\xbb\xbf" + text[:2]) + compress(text[2:]) + bytes(9)
    assert table(members, name) == table(text, name) == {b"a": ROW}


def test_corruption_is_never_skipped() -> None:
    whole = compress(CSV)
    truncated = [whole[:size] for size in range(len(whole))]
    wrong_checksum = whole[:-8] + bytes(4) + whole[-4:]
    for data in *truncated, wrong_checksum, whole + b"b\n", whole + whole[:1], whole[:10] + b"\xff":
        with pytest.raises(SourceError, match="truncated or corrupt"):
            table(data)


@pytest.mark.parametrize("template", [None, "{key}"])
def test_truncation_after_the_first_block(template: str | None) -> None:
    value = random.Random(0).randbytes(400_000).hex().encode()
    text = RECORD.replace(b"1", value) + b" " * 200_000
    Path("a.gz").write_bytes(compress(text, 1)[:-1])
    with pytest.raises(SourceError, match="truncated"):
        read(Files("a.gz", key_template=template))


def test_the_limit_from_both_sides() -> None:
    def of_200_bytes(size: int) -> bytes:
        return compress(RECORD.ljust(size)).ljust(200, b"\0")

    assert pairs(read_text(of_200_bytes(30_000), "a.gz")) == {b"a": b"1"}
    with pytest.raises(SourceError, match=r"100 times its size.*gzip -dc"):
        read_text(of_200_bytes(30_001), "a.gz")
    write_files("t", {"a.jsonl.gz": of_200_bytes(30_000), "b.jsonl.gz": of_200_bytes(20_001)})
    with pytest.raises(SourceError, match="100 times"):  # all files share one allowance
        read(Files("t"))


@pytest.mark.parametrize(
    "text",
    [b"sku," + b"b" * 5000 + b"".join(b"\n%d," % at for at in range(50)), CSV + b"a,b\n" * 1000],
    ids=["long names", "invalid rows"],
)
def test_what_rows_become_counts_against_the_compressed_size(text: bytes) -> None:
    assert table(text)
    with pytest.raises(SourceError, match="100 times"):
        table(compress(text))


def test_other_gzip_files_are_not_decompressed() -> None:
    files = {"a.csv.gz": compress(CSV), "b.json.gz": compress(ROW), "c.yml.gz": compress(b"a: 1")}
    write_files("t", files)
    assert [*pairs(read(Files("t", format="files"))).values()] == [*files.values()]
    write_files("t", {"d.jsonl.gz": compress(RECORD)})
    with pytest.raises(SourceError) as raised:
        validate("t")
    assert [problem.source for problem in raised.value.problems] == [f"t/{name}" for name in files]
    assert pairs(read(Files("t", ignore=[*files]))) == {b"a": b"1"}
    with pytest.raises(SourceError, match="only for JSONL"):
        validate("t/c.yml.gz")


def test_a_compressed_copy_does_not_override_silently() -> None:
    write_files("t", {"a.jsonl": RECORD, "a.jsonl.gz": compress(RECORD)})
    with pytest.raises(SourceError, match="remove or ignore one"):
        validate("t", override=True)

"""Runs the programs that the importer's messages recommend, and checks the data that they give.

A test is skipped if its program is not installed.
"""

import gzip
import subprocess
import sys
from pathlib import Path

import pytest

from tests.ecosystem import programs
from tests.ecosystem.suite import need
from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files

pytestmark = on_one_store

ROW = '{"sku":"007","b":"NA"}'
TEMPLATE = "--key-template {sku}"
GIT_CONFIG = """
[user]
name = Test
email = test@example.com
[protocol "file"]
allow = always
"""


@pytest.fixture(autouse=True)
def environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`python` is this interpreter, and git ignores the configuration of this machine."""
    write_files(tmp_path, {"gitconfig": GIT_CONFIG})
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "gitconfig"))
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")


def shell(*commands: str, folder: str = ".") -> None:
    for command in commands:
        need(programs.tool, command.split()[0])
        done = subprocess.run(command, shell=True, cwd=folder, capture_output=True, timeout=100)
        assert done.returncode == 0, done.stderr.decode()


def quoted_command(message: str, **placeholders: str) -> str:
    command = message.split("`")[-2]
    for name, text in placeholders.items():
        command = command.replace(name, text)
    return command


@pytest.mark.parametrize(
    ("text", "flags", "new_flags", "expected"),
    [
        (f'{{"items": [{ROW}]}}', f"--format json {TEMPLATE}", TEMPLATE, {"007": ROW}),
        ('{"key": "a", "flags": 0, "value": "MQ=="}', "", "--format consul", {"a": "1"}),
        ('[{"key": "a", "value": "true"}]', "--format json", "", {"a": "true"}),
    ],
)
def test_jq(store: StoreUnderTest, text: str, flags: str, new_flags: str, expected: dict) -> None:
    Path("a").write_text(text)
    shell(quoted_command(store.refused(f"import a {flags}", 3)) + " a > new")
    store.run(f"import new {new_flags}")
    assert store.contents() == expected


def test_a_part_with_its_rows_inside_a_document(store: StoreUnderTest) -> None:
    write_files("t", {"a.csv": "sku\n1", "b.json": f'{{"tags": [], "items": [\n{ROW}]}}'})
    printed = store.refused(f"import t {TEMPLATE}", 3)
    shell(quoted_command(printed) + " t/b.json > new", "mv new t/b.json")
    store.run(f"import t {TEMPLATE}")
    assert store.contents() == {"1": '{"sku":"1"}', "007": ROW}


@pytest.mark.parametrize(
    ("name", "text", "size"),
    [("a.jsonl", b'{"key": "a", "value": "1"}', 10 << 20), ("a.yml", b"a: 1", 0)],
)
def test_gzip_that_is_not_read(store: StoreUnderTest, name: str, text: bytes, size: int) -> None:
    Path(f"{name}.gz").write_bytes(gzip.compress(text.ljust(size)))
    shell(quoted_command(store.refused(f"import {name}.gz", 3), FILE=f"{name}.gz", OUTPUT=name))
    store.run(f"import {name}")
    assert store.contents() == {"a": "1"}


def check_conversion(store: StoreUnderTest, kind: str, create: str) -> None:
    """Converts both parts of a table. `create` makes a binary file from PART.csv."""
    for part in "007", "008":
        write_files("t", {f"{part}.csv": f"sku,b\n{part},NA\n"})
        shell(create.replace("PART", part), f"rm {part}.csv", folder="t")
        [path] = Path("t").glob(f"{part}.*")
        assert kind in store.refused("import", 3, stdin=path.read_bytes())
        printed = store.refused(f"import {path} {TEMPLATE}", 3)
        shell(quoted_command(printed, FILE=path.name, OUTPUT=f"{part}.csv", TABLE="t"), folder="t")
        path.unlink()
    store.run(f"import t {TEMPLATE}")
    assert store.contents() == {"007": ROW, "008": ROW.replace("007", "008")}


@pytest.mark.parametrize(
    ("kind", "create"),
    [
        *((name, f"{name} -c PART.csv > PART.bin") for name in ("zstd", "xz", "bzip2", "lz4")),
        ("ZIP", "python -m zipfile -c PART.zip PART.csv"),
        ("tar", "tar -czf PART.tar.gz PART.csv"),
        ("SQLite", "sqlite3 PART.db '.import --csv PART.csv t'"),
    ],
)
def test_a_conversion(store: StoreUnderTest, kind: str, create: str) -> None:
    check_conversion(store, kind, create)


@pytest.mark.clients
@pytest.mark.usefixtures("with_frames")
@pytest.mark.parametrize(
    ("kind", "library", "write"),
    [
        ("Arrow", "polars", "write_ipc('PART.arrow')"),
        ("Avro", "polars", "write_avro('PART.avro')"),
        ("Excel", "pandas", "to_excel('PART.xlsx', index=False)"),
        ("ODS", "pandas", "to_excel('PART.ods', index=False)"),
    ],
)
def test_a_conversion_in_python(store: StoreUnderTest, kind: str, library: str, write: str) -> None:
    frame = library + ".DataFrame({'sku': ['PART'], 'b': ['NA']})"
    check_conversion(store, kind, f'python -c "import {library}; {frame}.{write}"')


def check_clone(store: StoreUnderTest, key: str) -> None:
    """Commits and clones the repository `origin`, and follows the advice for the clone."""
    shell("git add .", "git commit -m first", "git clone . ../clone", folder="origin")
    shell(quoted_command(store.refused("import clone", 6)), folder="clone")
    store.run("import clone")
    assert store.contents() == {key: "1"}


def test_a_submodule_inside_a_submodule(store: StoreUnderTest) -> None:
    write_files("inner", {"a.yml": "b: 1"})
    shell("git init inner", "git init outer", "git init origin")
    for child, parent in ("inner", "outer"), ("outer", "origin"):
        shell("git add .", "git commit -m first", folder=child)
        shell(f"git submodule add {Path(child).resolve()}", folder=parent)
    check_clone(store, "outer/inner/a/b")


@pytest.mark.clients
@pytest.mark.parametrize(
    "commands",
    [
        ["git-lfs install --local", "git-lfs track a.yml"],
        ["git-annex init", "git-annex add a.yml", "git-annex unlock a.yml"],
    ],
    ids=["git-lfs", "git-annex"],
)
def test_a_pointer(store: StoreUnderTest, commands: list[str]) -> None:
    write_files("origin", {"a.yml": "b: 1"})
    shell("git init", *commands, folder="origin")
    check_clone(store, "a/b")


@pytest.mark.clients
def test_git_crypt(store: StoreUnderTest) -> None:
    write_files("c", {"a.yml": "b: 1", ".gitattributes": "a.yml filter=git-crypt"})
    shell("git init", "git-crypt init", "git-crypt export-key ../key", folder="c")
    shell("git add .", "git commit -m first", "git-crypt lock", folder="c")
    shell(quoted_command(store.refused("import c", 6)) + " ../key", folder="c")
    store.run("import c")
    assert store.contents() == {"a/b": "1"}


@pytest.mark.clients
def test_sops(store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("a.yml").write_text("b: 1")
    monkeypatch.setenv("SOPS_AGE_KEY_FILE", "key")
    shell("age-keygen -o key", "sops encrypt --in-place --age $(age-keygen -y key) a.yml")
    shell(quoted_command(store.refused("import a.yml", 6), FILE="a.yml", OUTPUT="plain.yml"))
    store.run("import plain.yml")
    assert store.contents() == {"b": "1"}


@pytest.mark.parametrize("program", ["age -i key", "openssl aes-256-cbc -pbkdf2 -pass file:key"])
def test_decrypting(store: StoreUnderTest, program: str) -> None:
    shell("age-keygen -o key", f"echo b=1 | {program} -e > a.env")
    assert "decrypt it first" in store.refused("import a.env", 6)
    shell(f"{program} -d < a.env > plain.env")
    store.run("import plain.env")
    assert store.contents() == {"b": "1"}

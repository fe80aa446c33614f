"""The preamble of a module names no module that is gone."""

import re
import shutil
import subprocess
from collections.abc import Set
from functools import cache
from pathlib import Path

import pytest

from tests.support.paths import ROOT

SUFFIXES = (".py", ".pyx", ".pxd")
PREAMBLE = re.compile(r'(?:#.*\n|\n)*r?"""((?s:.*?))"""')
TEXT = re.compile(r'"""(?s:.*?)"""|#.*')
PATH = re.compile(r"(?<![\w/.])(?:\w+/)+\w+(?:\.p(?:yx|xd|y)\b)?|(?<![\w/.])\w+\.p(?:yx|xd|y)\b")
QUOTED = re.compile(r"`([a-z][a-z_0-9]*)(?:\.\w+)*`")
# These look like modules, but are paths in etcd's source or on disk, commands, or plain words.
NOT_MODULES = {
    "api/v3rpc",
    "api/v3rpc/key",
    "member/identity",
    "member/reserve",
    "member/snap",
    "member/snap/db",
    "member/state",
    "member/wal",
    "server/etcdserver/txn/range",
    "server/storage/mvcc",
    "state/outgoing",
    "al",
    "attach",
    "builder",
    "bulk",
    "flushed",
    "foo",
    "migrate",
    "run_coroutine_threadsafe",
}


@cache
def modules() -> dict[Path, str]:
    """Returns the text of each module of the package, by its path in the repository."""
    return {
        path.relative_to(ROOT): path.read_text()
        for path in (ROOT / "kvnode").rglob("*")
        if path.suffix in SUFFIXES and not path.stem.endswith("_pb2")
    }


@cache
def places() -> set[str]:
    """Returns each way to name a file or folder: any end of its path, with or without a suffix."""
    others = ("kvnode/proto/*.p*", "tools/*.py", "tests/ext/*.pyx", "tests/**/*.py")
    paths = {
        *modules(),
        *(path.relative_to(ROOT) for pattern in others for path in ROOT.glob(pattern)),
    }
    paths |= {other for path in paths for other in (*path.parents, path.with_suffix(""))}
    return {"/".join(path.parts[at:]) for path in paths for at in range(len(path.parts))}


@cache
def folders() -> set[str]:
    return {part for path in modules() for part in path.parent.parts}


@cache
def words_in_code() -> set[str]:
    return {word for text in modules().values() for word in re.findall(r"\w+", TEXT.sub("", text))}


def former_modules() -> set[str]:
    """Returns the names of the modules that were renamed or deleted, if Git knows them."""
    if not shutil.which("git"):
        return set()
    done = subprocess.run(
        ["git", "log", "--format=", "--name-only", "--no-renames", "--diff-filter=D", "kvnode"],
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    return {Path(name).stem for name in done.stdout.split() if name.endswith(SUFFIXES)}


def missing(preamble: str, former: Set[str]) -> list[str]:
    """Returns the names that look like modules, but are none.

    A word in backquotes may also be a name in the code, unless a module once had that name.
    """
    names = [
        path
        for path in PATH.findall(preamble)
        if path.endswith(SUFFIXES) or path.partition("/")[0] in folders()
    ]
    names += [
        word for word in QUOTED.findall(preamble) if word in former or word not in words_in_code()
    ]
    return [name for name in names if name not in places() and name not in NOT_MODULES]


def test_preambles_name_no_module_that_is_gone() -> None:
    former = former_modules()
    found = {
        str(path): missing(preamble[1], former)
        for path, text in modules().items()
        if (preamble := PREAMBLE.match(text))
    }
    assert len(found) > 0.9 * len(modules())
    assert {path: names for path, names in found.items() if names} == {}


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("`streams` and `h2.Http2` charge it.", "h2"),
        ("`conns` sends the responses.", "conns"),  # a variable has this name too
        ("See logrec.pyx and wal_records.pyx.", "logrec.pyx"),
        ("Admission is `_core/gateway/admission`.", "_core/gateway/admission"),
        ("See server/offline/restore and cli/migrate.", "cli/migrate"),
    ],
)
def test_a_module_that_is_gone_is_found(text: str, name: str) -> None:
    assert missing(text, former={"conns", "h2"}) == [name]

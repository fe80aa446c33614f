"""A source whose links are swapped at any moment is read in one version, or refused."""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import chdir
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from kvnode.pipeline import Files, SourceError, validate
from tests.support.files.pipeline_sources import pairs, read, write_files

OLD = {"a.yml": "a: [old]", "b.yml": "b: old"}
NEW = {"a.yml": "a: [new]", "b.yml": "b: new", "c.yml": "c: new", ".kvnode.yml": "lists: numbered"}
Updater = Callable[[], Iterator[None]]
"""Its first step installs OLD. Each further step is a part of the update."""


def link(path: str, target: str) -> None:
    os.symlink(target, "temporary")
    os.replace("temporary", path)  # noqa: TID251


def git_sync() -> Iterator[None]:
    write_files("old/c", OLD)
    write_files("new/c", NEW)
    link("current", "old")
    link("alias", os.path.abspath("current/c"))
    yield
    link("current", "new")
    yield
    shutil.rmtree("old")


def kubelet() -> Iterator[None]:
    for version, files in ("..old", OLD), ("..new", NEW):
        write_files(f"etc/map/{version}", files)
        link("etc/map/..data", version)
        if files is NEW:
            yield
        for name in files.keys() - os.listdir("etc/map"):
            link(f"etc/map/{name}", f"..data/{name}")
        yield
    shutil.rmtree("etc/map/..old")


def link_inside_the_source() -> Iterator[None]:
    write_files("c/.old", OLD)
    write_files("c/.new", {name: NEW[name] for name in OLD})
    link("c/live", ".old")
    yield
    link("c/live", ".new")


def act_at_access(patch: pytest.MonkeyPatch, moment: int, action: Callable[[], object]) -> count:
    """Acts before the access to a path with this number. Returns the counter of accesses."""
    accesses = count()

    def counted(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **options: Any) -> Any:
            if next(accesses) == moment:
                action()
            return function(*args, **options)

        return call

    for name in ("stat", "listdir", "readlink"):
        patch.setattr(os, name, counted(getattr(os, name)))
    patch.setattr("builtins.open", counted(open))
    return accesses


@pytest.mark.parametrize("finishes", [False, True])
@pytest.mark.parametrize(
    ("updater", "paths"),
    [
        (git_sync, "current/c"),
        (git_sync, "alias/"),
        (git_sync, "current/c/a.yml alias/b.yml"),
        (kubelet, "etc/map"),
        (kubelet, "etc/map/a.yml etc/map/b.yml"),
        (link_inside_the_source, "c"),
    ],
)
def test_a_swap_at_each_moment(
    tmp_path: Path, updater: Updater, paths: str, finishes: bool
) -> None:
    source = Files(*paths.split())

    def is_swapped_while_read(moment: int) -> bool:
        steps = updater()
        next(steps)
        old = pairs(read(source))
        with pytest.MonkeyPatch.context() as patch:
            accesses = act_at_access(
                patch, moment, lambda: list(steps) if finishes else next(steps, None)
            )
            try:
                found = pairs(read(source))
            except SourceError as error:
                [problem] = error.problems
                assert "Kubernetes" in problem.reason and "try again" in problem.reason
                assert problem.source.startswith(("current/c", "alias", "etc/map", "c/live"))
                return True
        list(steps)
        assert found in (old, pairs(read(source)))
        return next(accesses) > moment

    for moment in count():
        (tmp_path / str(moment)).mkdir()
        with chdir(tmp_path / str(moment)):
            if not is_swapped_while_read(moment):
                break
    assert moment > len(OLD)


def test_a_link_that_is_swapped_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    next(git_sync())
    os.utime("current", (0, 0), follow_symlinks=False)
    targets = iter(["new"])
    with pytest.raises(SourceError, match="replaced while it was read"):
        validate("current/c", progress=lambda *_: link("current", next(targets, "old")))


def test_links_that_are_not_read_may_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def swap(*_: object) -> None:
        for name in (".hidden.yml", "ignored.yml", "README"):
            link(f"c/{name}", "a.yml")

    monkeypatch.chdir(tmp_path)
    write_files("c", OLD)
    swap()
    assert validate(Files("c", ignore="ignored.yml"), progress=swap).keys == 2


def test_a_swap_after_cd_through_the_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The old version is deleted file by file, so what is left of it looks like a valid source."""
    list_folder = os.listdir

    def swap_and_list(folder: str) -> list[str]:
        link(f"{tmp_path}/current", "new")
        Path("b.yml").unlink(missing_ok=True)
        return list_folder(folder)

    monkeypatch.chdir(tmp_path)
    next(git_sync())
    monkeypatch.chdir("current/c")
    monkeypatch.setenv("PWD", f"{tmp_path}/current/c")
    monkeypatch.setattr(os, "listdir", swap_and_list)
    with pytest.raises(SourceError, match="replaced while it was read"):
        validate(".")
    monkeypatch.chdir(tmp_path)  # like every program but a shell, this leaves PWD as it is
    assert validate("new/c").keys == 3


def test_a_copied_volume_that_lacks_a_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    next(kubelet())
    os.remove("etc/map/b.yml")
    with pytest.raises(SourceError, match="restore it and ignore the file"):
        validate("etc/map")

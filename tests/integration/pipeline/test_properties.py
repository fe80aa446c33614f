"""What holds for every import, on generated repositories."""

import itertools
import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from kvnode.cli.main import run
from kvnode.sidecar.variables import variable_name
from tests.integration.pipeline.generated import PREFIX, Version, versions
from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files

pytestmark = on_one_store
SEEDS = range(8)


def attempt(store: StoreUnderTest, command: str) -> tuple[int, str]:
    status = run(shlex.split(command))
    return status, "".join(store.capture.readouterr())


def imported(store: StoreUnderTest, version: Version) -> bool:
    write_files(version.folder, version.files)
    return attempt(store, version.command)[0] == 0


def leaves(tree: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    if not isinstance(tree, dict):
        yield path, tree
    else:
        for name, value in tree.items():
            yield from leaves(value, (*path, name))


@pytest.mark.parametrize("seed", SEEDS)
def test_no_import_deletes_more_than_a_given_limit(store: StoreUnderTest, seed: int) -> None:
    for version in versions(seed):
        before = store.contents()
        for version.max_deletes in 0, 1, 3, 100:
            if imported(store, version):
                assert len(before.keys() - store.contents().keys()) <= version.max_deletes
                break
            assert store.contents() == before
        else:
            assert version.pitfall


@pytest.mark.parametrize("seed", SEEDS)
def test_every_reader_gives_the_values_of_the_model(store: StoreUnderTest, seed: int) -> None:
    for version in versions(seed):
        version.max_deletes = 100
        if not imported(store, version):
            assert version.pitfall or "cache/pool.size" in "".join(store.contents())
            continue
        assert "secret" not in store.contents().values()
        for format in "json", "yaml", "env":
            store.run(f"export --prefix {PREFIX} -o out.{format}")
        with store.client.mirror(PREFIX) as mirror:
            trees = [mirror.nested(), json.loads(Path("out.json").read_text())]
        trees.append(yaml.safe_load(Path("out.yaml").read_text()))
        wanted = dict(leaves(version.model))
        for tree in trees:
            assert wanted.items() <= dict(leaves(tree)).items()
            assert tree == version.model or "--prune" not in version.flags
        variables = Path("out.env").read_text().splitlines()
        for path, value in wanted.items():
            name = variable_name("/".join(path).encode()).decode()
            assert isinstance(value, list) or f"{name}={value}" in variables


def follow(printed: str, command: str) -> Iterator[tuple[str, dict[str, str | None]]]:
    """Yields a new command and changed files for each remedy that an error prints in full."""
    for line, path in re.findall(r"add `(.*?)` to ([^\s,]+)", printed):
        earlier = Path(path).read_text() if Path(path).exists() else ""
        yield command, {path: f"{earlier}\n{line}"}
    for path in re.findall(r"(?:create|need to) (\S+\.kvnode\.yml)", printed):
        yield command, {path: ""}
    for path in re.findall(r"(?m)^(\S+): .*delete it", printed):
        yield command, {path: None}
    for flag in re.findall(r"add (--ignore \S+|--allow-\S+)", printed):
        yield f"{command} {flag}", {}


@pytest.mark.parametrize("placeholder", ["", "# no overrides yet", "{}", "$ANSIBLE_VAULT;1.1"])
@pytest.mark.parametrize("above", ["", "lists: numbered"])
@pytest.mark.parametrize("choice", range(3))
def test_a_remedy_hides_no_later_content_and_drops_no_pattern(
    store: StoreUnderTest, placeholder: str, above: str, choice: int
) -> None:
    files = {
        ".kvnode.yml": f"ignore: [local.yml]\nexclude: [manual]\n{above}",
        "base/db.yml": "password: default",
        "prod/db.yml": placeholder,
        "prod/web.yml": "port: 1",
        "prod/local.yml": "token: secret",
    }
    write_files(".", files)
    store.put({"/p/manual/a": "kept"})
    command = "import base prod --override --prune --max-deletes 9 --prefix /p/"
    for step in itertools.count():
        status, printed = attempt(store, command)
        assert step < 5, printed
        if status == 0:
            break
        remedies = [*follow(printed, command)]
        if not remedies:
            assert "decrypt it first" in printed and "ANSIBLE" in placeholder
            break
        command, changes = remedies[choice % len(remedies)]
        for path, text in changes.items():
            Path(path).unlink() if text is None else Path(path).write_text(text)
    write_files(".", {"prod/db.yml": "password: real"})
    store.run(command)
    assert store.contents() == {"/p/db/password": "real", "/p/web/port": "1", "/p/manual/a": "kept"}

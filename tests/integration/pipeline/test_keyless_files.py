"""A key that a file without keys may have held is not pruned, nor set by an earlier layer."""

from __future__ import annotations

import gzip
import json
import os
import re
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import chdir
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import kvnode
from kvnode import pipeline
from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files
from tests.support.servers.node import Node

# --- generated sources, against a model -----------------------------------------------------------


@dataclass(frozen=True)
class Format:
    """How to write some names into a file, and the contents of such a file without keys."""

    extension: str
    write: Callable[[list[str]], str]
    blanks: tuple[str, ...]


def lines(pattern: str, head: str = "") -> Callable[[list[str]], str]:
    return lambda names: head + "".join(pattern.replace("NAME", name) + "\n" for name in names)


def consul(names: list[str]) -> str:
    return json.dumps([{"key": name, "flags": 0, "value": "MQ=="} for name in names])


def etcdctl(names: list[str]) -> str:
    return json.dumps({"kvs": [{"key": b64encode(name.encode()).decode()} for name in names]})


SETTINGS = {
    "yaml": Format(
        ".yml", lines("NAME: 1"), ("", "\ufeff# generated\n---\n", "~", "{}", "{}\n...")
    ),
    "toml": Format(".toml", lines("NAME = 1"), ("", "# NAME = 1")),
    "env": Format(".env", lines("NAME=1"), ("\n", "# NAME=1")),
    "properties": Format(".properties", lines("NAME=1"), ("", "! NAME=1")),
}
WITHOUT_TEMPLATE = SETTINGS | {
    "json": Format(".json", lambda names: json.dumps(dict.fromkeys(names, 1)), ("null", "{ }")),
    "records": Format(".jsonl", lines('{"key": "NAME", "value": "1"}'), ("", "\n")),
    "consul": Format(".json", consul, ("[]", "[\n]\n")),
    "etcdctl": Format(".json", etcdctl, ('{"header": {"cluster_id": 1}}',)),
}
WITH_TEMPLATE = SETTINGS | {
    "csv": Format(".csv", lines("NAME,1", "sku,n\n"), ("", "sku,n\n")),
    "tsv": Format(".tsv", lines("NAME\t1", "sku\tn\n"), ("sku\tn\r\n\r\n",)),
    "rows": Format(".ndjson", lines('{"sku": "NAME"}'), ("",)),
    "array": Format(
        ".json",
        lambda names: json.dumps([{"sku": name} for name in names]),
        ("[]", "\ufeff [\n]\n"),
    ),
}
FORMATS = WITHOUT_TEMPLATE | WITH_TEMPLATE
STEMS = "db", "eu/web", "app.v1", "a~b"
SUFFIXES = ".zst", ".j2", ".TMPL", ".2027-01-05.bak", "~", "c"
LAYOUTS = {
    "folder": {},
    "exact": {"exact": True},
    "no file names": {"file_names": False},
    "named files": {},
}
EXEMPT = {"README.md": "", "LICENSE": "", ".db.yml.swp": "", "eu/_SUCCESS": ""}


@dataclass(frozen=True)
class File:
    """A file of the source, and what has happened to it since the last import."""

    layer: str  # its source folder; files with the same stem share their keys
    stem: str
    format: str
    stored: str | None  # the value of its keys in the store, or None if the file is new
    has_lost_a_key: bool  # on purpose
    blank: str | None  # has replaced its contents
    suffix: str  # was added to its name, so that it is left out

    @property
    def path(self) -> str:
        return f"{self.layer}/{self.stem}{FORMATS[self.format].extension}{self.suffix}"

    @property
    def names(self) -> list[str]:
        return [f"k{STEMS.index(self.stem)}{letter}" for letter in "ab"]

    @property
    def is_settings(self) -> bool:
        return self.format in (*SETTINGS, "json")

    @property
    def gave_keys(self) -> bool:
        return self.blank is None and not self.suffix

    @property
    def is_bare(self) -> bool:
        """Whether it is read as a document that is only {} or []."""
        if self.format in ("toml", "consul"):
            return self.blank is not None
        return self.is_settings and "{" in (self.blank or "")

    @property
    def text(self) -> str:
        names = self.names[:1] if self.has_lost_a_key else self.names
        return FORMATS[self.format].write(names) if self.blank is None else self.blank


@dataclass(frozen=True)
class Case:
    """An import. Its files are in the order in which they are read."""

    files: list[File]
    layout: str
    has_template: bool
    override: bool
    prune: bool
    allow_empty: bool

    @property
    def has_file_names(self) -> bool:
        return self.layout in ("folder", "exact")

    def folder(self, file: File) -> str:
        return (file.stem.replace("~", "~0") if self.layout == "exact" else file.stem) + "/"

    def keys(self, file: File) -> list[str]:
        folder = self.folder(file) if file.is_settings and self.has_file_names else ""
        return [folder + name for name in file.names]

    def given_keys(self, file: File) -> list[str]:
        return self.keys(file)[: 1 if file.has_lost_a_key else 2] if file.gave_keys else []

    def stored(self) -> dict[str, str]:
        return {key: file.stored for file in self.files if file.stored for key in self.keys(file)}

    def deleted(self) -> set[str]:
        given = {key for file in self.files for key in self.given_keys(file)}
        return self.stored().keys() - given if self.prune else set()

    def origin(self, key: str) -> File:
        """Returns the file that gave a key's value. A bare {} or [] can be a value too."""
        givers = [file for file in reversed(self.files) if key in self.given_keys(file)]
        bare = [file for file in self.files if file.is_bare and self.folder(file) == key + "/"]
        return (givers + bare)[0]

    def may_have_held(self, file: File, key: str) -> bool:
        """The rule, as docs/reference/import.md states it."""
        read = [other for other in self.files if not other.suffix]
        has_dump = any(
            other.format == "etcdctl" or (other.format == "consul" and other.gave_keys)
            for other in read
        )
        has_records = any(other.format == "records" for other in read)
        only_settings = not (self.has_template or has_dump or has_records)
        if not self.has_file_names or file.format == "records":
            return True
        if f"{key}/".startswith(self.folder(file)):
            return True
        if file.format == "consul" and only_settings and not file.suffix:
            named = [other for other in read if other.gave_keys or self.folder(other) == key + "/"]
            return not f"{key}/".startswith(tuple(map(self.folder, named)))
        is_read_as_settings = file.format in SETTINGS and not file.suffix
        return not (only_settings or is_read_as_settings)

    def blocks(self, file: File, written: list[str]) -> bool:
        is_part = file.format in ("csv", "tsv", "rows", "array", "records")
        is_empty_part = is_part and not file.suffix
        if file.gave_keys or (is_empty_part and self.allow_empty):
            return False
        earlier = self.files[: self.files.index(file)] if self.override else []
        uncovered = {key for key in written if self.origin(key) in earlier}
        return any(self.may_have_held(file, key) for key in self.deleted() | uncovered)


@st.composite
def cases(draw: st.DrawFn) -> Case:
    """One file is intact, so the source is never empty. Each folder has a file that is read."""
    has_template = draw(st.booleans())
    layout = draw(st.sampled_from([*LAYOUTS]))
    formats = [*(WITH_TEMPLATE if has_template else WITHOUT_TEMPLATE)]
    files: list[File] = []
    override = draw(st.booleans())
    places = st.tuples(st.sampled_from("cde" if override else "c"), st.sampled_from(STEMS))
    chosen = draw(st.lists(places, min_size=2, max_size=6, unique=True))
    for layer, stem in chosen:
        needs_table = has_template and not files
        format = draw(st.sampled_from(formats[len(SETTINGS) :] if needs_table else formats))
        damages: list[tuple[str | None, str]] = [(None, "")]
        # The model has no lists, and Consul's [] is one that would replace another layer's map.
        is_shared = sum(other == stem for _, other in chosen) > 1
        if files and not (format == "consul" and is_shared):
            damages += [(blank, "") for blank in FORMATS[format].blanks]
        if layout != "named files" and any(file.layer == layer for file in files):
            damages.append((None, draw(st.sampled_from(SUFFIXES))))
        blank, suffix = draw(st.sampled_from(damages))
        stored = draw(st.sampled_from([None, "1", "old"]))
        files.append(File(layer, stem, format, stored, draw(st.booleans()), blank, suffix))
    files.sort(key=lambda file: (file.layer, "/" in file.stem, file.path))
    prune = not override or draw(st.booleans())
    return Case(files, layout, has_template, override, prune, draw(st.booleans()))


@pytest.fixture(scope="module")
def client(node: Node) -> Iterator[kvnode.Client]:
    with kvnode.connect(node.endpoint, timeout=60) as client:
        yield client


@settings(max_examples=500)
@given(cases())
def test_an_import_follows_the_model(client: kvnode.Client, case: Case) -> None:
    client.delete("/p/", prefix=True)
    client.publish({f"/p/{key}": value for key, value in case.stored().items()})
    texts = {file.path: file.text for file in case.files}
    layers = sorted({file.layer for file in case.files})
    source = pipeline.Files(
        *(texts if case.layout == "named files" else layers),
        key_template="{sku}" if case.has_template else None,
        **LAYOUTS[case.layout],
    )
    with TemporaryDirectory() as folder, chdir(folder):
        write_files(layers[-1], EXEMPT)
        write_files(".", texts)
        try:
            plan = pipeline.plan(
                client, source, prefix="/p/", prune=case.prune, override=case.override
            )
            puts = (change for change in plan.changes() if change.action != "deleted")
            written = [change.key.decode().removeprefix("/p/") for change in puts]
            expected = {file.path for file in case.files if case.blocks(file, written)}
            result = plan.apply(max_deletes="100%", allow_empty_source=case.allow_empty)
        except pipeline.SourceError as error:  # where keys have no file name, a list is invalid
            assert all("expected a map" in problem.reason for problem in error.problems)
            assert not case.has_file_names
        except pipeline.PipelineError as error:
            named = {line.partition(":")[0] for line in str(error).splitlines()[1:]}
            assert expected and named == expected
        else:
            assert not expected and result.deleted == len(case.deleted())


# --- a repository of settings ---------------------------------------------------------------------

REPOSITORY = {
    "db.yml": "host: a\nport: 1",
    "old.yml": "a: 1",
    "eu/web.json": '{"port": 1, "tls": true}',
    "placeholder.yml": "# soon",
    "overrides.json": "{}",
    **dict.fromkeys(["Makefile", "deploy.sh", "db.md", "db.sql", "old.py", "eu.html"], "text"),
    **dict.fromkeys(["db.yml.j2", "db.yml~", "eu/web.json.example", "tsconfig.jsonc"], "text"),
    **dict.fromkeys(["scripts/json_to_yaml.py", "templates/nginx.conf.j2", "app.ts"], "text"),
    **dict.fromkeys([".github/ci.yml", ".env.example", "README.yml.md", "docs/logo.png"], "text"),
}


@on_one_store
@pytest.mark.parametrize("flags", ["", "--exact", "--override", "--lists numbered"])
def test_a_repository_of_settings_is_pruned(store: StoreUnderTest, flags: str) -> None:
    command = f"import c --prefix /p/ --prune {flags}"
    write_files("c", REPOSITORY)
    store.run(command)
    os.remove("c/old.yml")
    assert "- /p/old/a" in store.run(command)
    write_files("c", {"docs/hosts.csv": "name\na", "blocked.json": "[]"})
    write_files("c", {"db.yml": "host: a", "eu/web.json": '{"port": 1}'})
    assert re.findall("(?m)^- (.*)", store.run(command)) == ["/p/db/port", "/p/eu/web/tls"]


@on_one_store
def test_scripts_block_nothing_without_file_names(store: StoreUnderTest) -> None:
    store.put({"/p/gone": "1"})
    write_files(
        "c", {"db.yml": "a: 1", "db.yml.j2": "", "Makefile": "", "env.sh": "", "a.html": ""}
    )
    store.run("import c --prefix /p/ --prune --no-file-names --max-deletes 1")
    assert store.contents() == {"/p/a": "1"}


# --- the commands ---------------------------------------------------------------------------------


@on_one_store
@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("s/db/.env", "", "it has no keys"),
        ("s.properties", "", "it has no keys"),
        ("s/db/password.json", "null", "it has no keys"),
        ("s/db.yml", "hosts: []", "it has no keys"),
        ("s/db.ymal", "password: 1", "left out (unknown extension)"),
        ("s/db.eyaml", "password: 1", "left out (unknown extension)"),
        (
            "s/db.yml.gz",
            gzip.compress(b"a: 1", mtime=0),
            "left out (this file is compressed with gzip",
        ),
        (
            "x=1/[b], *.jsonl.zst",
            b"\x28\xb5\x2f\xfd",
            "left out (this file is compressed with zstd",
        ),
        ("table.csv", "sku\n1", "left out (CSV needs --key-template)"),
        ("consul.json", "[]", "it is an empty list"),
    ],
)
def test_the_refusal_and_its_advice(
    store: StoreUnderTest, name: str, text: str | bytes, reason: str
) -> None:
    store.put({"/p/s/db/password": "1"})
    write_files("c", {"web.yml": "port: 1", ".env": "A=1", "s/d.yml": "", name: text})
    source = "c --prefix /p/ --prune --lists numbered --max-deletes 100% --allow-empty"
    heading, line = store.refused(f"import {source}").splitlines()[-2:]
    assert "repair the file" in heading and line.startswith(f"c/{name}: {reason}")
    assert line in store.refused(f"diff {source} --save plan", 2) and not Path("plan").exists()
    store.run(f"import {source} {line.rpartition(' add ')[2]}")
    assert store.contents() == {"/p/A": "1", "/p/web/port": "1"}


@on_one_store
def test_a_deletion_that_appears_after_the_comparison(store: StoreUnderTest) -> None:
    write_files("c", {"web.yml": "port: 1", "db.yml.j2": ""})
    plan = pipeline.plan(store.client, "c", prefix="/p", prune=True)
    store.put({"/p/db/port": "1"})
    with pytest.raises(pipeline.PipelineError, match=r"Files\(ignore='/db.yml.j2'\)"):
        plan.apply(max_deletes=1)


@on_one_store
@pytest.mark.parametrize(
    "name", ["b", "b.parquet", "a.jsonl.1", "b.denver.orc", "web.jsonl.gz.part"]
)
def test_any_file_beside_records_may_be_a_part(store: StoreUnderTest, name: str) -> None:
    store.put({"/p/a": "1", "/p/x": "1"})
    write_files("c", {"web.json": '{"a": 1}', "web.json.j2": ""})
    write_files("c", {"a.jsonl": '{"key": "a", "value": "1"}', name: ""})
    assert re.findall("(?m)^c/(.*): left out", store.refused("import c --prefix /p/ --prune")) == [
        name
    ]


@on_one_store
def test_an_empty_source_needs_both_flags(store: StoreUnderTest) -> None:
    store.put({"/p/a": "1"})
    write_files(".", {"a.csv": "sku\n", "a.json": "[]", "a.yml": ""})
    for source in (
        "a.csv --key-template {sku}",
        "a.json --key-template {sku}",
        f"--source-endpoints {store.url} --source-prefix /q",
    ):
        command = f"import {source} --prefix /p/ --prune"
        assert "add --allow-empty and --max-deletes 1" in store.refused(command)
        assert "add --max-deletes 1" in store.refused(f"{command} --allow-empty")
        assert "add --allow-empty" in store.refused(f"{command} --max-deletes 1")
        store.run(f"{command} --allow-empty --max-deletes 1 --dry-run")
    printed = store.refused("import a.yml --prefix /p/ --prune --allow-empty --max-deletes 1")
    assert "a.yml: it has no keys" in printed
    for exact in False, True:
        plan = pipeline.plan(store.client, {}, prefix="/p", prune=True, exact=exact)
        with pytest.raises(pipeline.PipelineError, match="add max_deletes=1"):
            plan.apply(allow_empty_source=True)
        plan.check(allow_empty_source=True, max_deletes=1)


@on_one_store
def test_a_rollback_to_an_empty_prefix_needs_one_flag(store: StoreUnderTest) -> None:
    command = f"rollback /p/ --at {store.revision}"
    store.put({"/p/a": "1"})
    assert store.refused(command).endswith("add --allow-empty\n")
    assert "--max-deletes is 0" in store.refused(f"{command} --allow-empty --max-deletes 0")
    store.run(f"{command} --allow-empty")
    assert not store.contents()


# --- layers ---------------------------------------------------------------------------------------


@on_one_store
@pytest.mark.parametrize("prune", ["", "--prune"])
@pytest.mark.parametrize("layers", ["base/db.yml prod/db.yml", "base/.env prod/.env", "base prod"])
def test_an_empty_layer_uncovers_no_default(store: StoreUnderTest, layers: str, prune: str) -> None:
    source = f"{layers} --override --prefix /p/ --allow-empty {prune}"
    write_files("base", {"db.yml": "password: default", ".env": "PASSWORD=default"})
    write_files("prod", {"db.yml": "password: real", ".env": "PASSWORD=real"})
    store.run(f"import {source}")
    assert "Warning" not in store.run(f"validate {layers} --override")
    write_files("prod", {"db.yml": "", ".env": ""})
    assert "empty on purpose must be omitted" in store.refused(f"import {source}")
    assert "it has no keys" in store.refused(f"diff {source} --save plan", 2)
    assert not Path("plan").exists()
    assert re.search("prod/.*: this layer is empty", store.run(f"validate {layers} --override"))
    assert "Warning" not in store.run(f"validate {layers}")


@on_one_store
def test_only_a_later_empty_layer_blocks_and_only_a_change(store: StoreUnderTest) -> None:
    write_files(".", {"base.yml": "a: 1\nb: 1", "empty.yml": "", "top.env": "b=2"})
    store.run("import empty.yml base.yml --override")
    plan = pipeline.plan(store.client, ["base.yml", "empty.yml", "top.env"], override=True)
    plan.check()
    store.put({"a": "real"})
    with pytest.raises(pipeline.PipelineError, match=r"empty\.yml: it has no keys"):
        plan.apply()


@on_one_store
@pytest.mark.parametrize(
    ("name", "text"),
    [("a.yml", "a: ["), ("a.yml", "- a"), ("a.env", "a")],
)
def test_a_skipped_layer_is_empty(store: StoreUnderTest, name: str, text: str | bytes) -> None:
    write_files(".", {"base.csv": "sku\na", name: text})
    flags = "--key-template {sku} --override --on-error skip"
    assert f"{name}: it has no keys" in store.refused(f"import base.csv {name} {flags}")


@on_one_store
def test_a_folder_without_files_is_an_empty_layer(store: StoreUnderTest) -> None:
    store.put({"/p/gone": "1"})
    write_files(".", {"base/db.yml": "a: 1", "rows/a.csv": "sku\na"})
    os.mkdir("prod")
    assert "prod: it has no files" in store.refused("import base prod --override --allow-empty")
    store.run("import prod base --override --prefix /p/ --prune --max-deletes 1")
    store.run("import rows prod --override --key-template {sku} --allow-empty")


@on_one_store
def test_the_advice_to_ignore_a_file_spares_the_other_layers(store: StoreUnderTest) -> None:
    write_files(".", {"base/db.yml": "a: 1", "prod/db.yml": ""})
    printed = store.refused("import base prod --override")
    [(option, path)] = re.findall("add `(.*)` to (.*)", printed)
    write_files(".", {path: option})
    store.run("import base prod --override")
    assert store.contents() == {"db/a": "1"}


@on_one_store
@pytest.mark.parametrize("layer", ["-", "prod.decrypted", "prod", "a.csv prod", "a.csv blank"])
def test_an_empty_layer_over_settings_is_not_taken_for_a_part(
    store: StoreUnderTest, layer: str
) -> None:
    write_files(".", {"base.yml": "password: default", "a.csv": "sku\na"})
    write_files(".", {"prod.decrypted": "", "blank": "\n"})
    os.mkdir("prod")
    template = "--key-template {sku}" if "a.csv" in layer else ""
    printed = store.refused(f"import base.yml {layer} --override --allow-empty {template}")
    assert "a layer gave no keys" in printed and "--allow-empty" not in printed


@on_one_store
@pytest.mark.parametrize("layers", ["a.jsonl -", "base.yml b.jsonl", "base.yml c.jsonl.gz"])
def test_an_empty_part_can_be_allowed_as_a_layer(store: StoreUnderTest, layers: str) -> None:
    write_files(".", {"base.yml": "a: 1", "a.jsonl": '{"key": "a", "value": "1"}'})
    write_files(".", {"b.jsonl": "", "c.jsonl.gz": gzip.compress(b"")})
    assert "add --allow-empty" in store.refused(f"import {layers} --override")
    store.run(f"import {layers} --override --allow-empty")

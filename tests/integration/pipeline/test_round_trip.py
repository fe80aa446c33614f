"""What an import has stored comes back as the same data."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml

from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files


@on_one_store
def test_the_yaml_export_keeps_the_spelling_of_words(store: StoreUnderTest) -> None:
    text = "a: False\nb: TRUE\nc: ~\nd: Null\ne: 'no'\nf: ''\n"
    Path("in.yml").write_text(text)
    store.run("import in.yml --prefix /p")
    store.run("export --prefix /p -o out.yml")
    assert Path("out.yml").read_text() == text
    store.run("export --prefix /p -o out.json")
    values = [*json.loads(Path("out.json").read_text()).values()]
    assert values == [False, True, None, None, "no", ""]


@on_one_store
@pytest.mark.parametrize("text", ["~", "null", "Null", "NULL"])
def test_a_template_knows_each_null(store: StoreUnderTest, text: str) -> None:
    store.put({"/p/a": text, "/p/b": "False"})
    for test in "", "is none", "!= none":
        Path("t.j2").write_text(f"{{{{ 1 if key('a') {test} else 2 }}}}")
        assert "`| fromjson`" in store.run("render t.j2 - --prefix /p", 1)
    Path("t.j2").write_text("{{ key('a') | fromjson is none }} {{ not key('b') | fromjson }}")
    assert store.run("render t.j2 - --prefix /p") == "true true"


@pytest.mark.smoke
def test_an_exact_round_trip(store: StoreUnderTest) -> None:
    web = "pin: '80'\nport: 80\nproxy:\n/a/b~1: {'': 1.10}\nlist: '[1]'"
    files = {"web.yml": web, "~1.env": "A/B=1", "none.json": "{}", ".kvnode.yml": "exact: true"}
    write_files("c", files)
    data = {"web": yaml.safe_load(web), "~1": {"A/B": "1"}, "none": {}}
    Path("schema.json").write_text(json.dumps({"const": data}))
    assert "Warning" not in store.run("import c --prefix /p --schema schema.json")
    assert store.contents().items() >= {("/p/web/pin", '"80"'), ("/p/web/~1a~1b~01/", "1.10")}
    with store.client.mirror("/p/") as mirror:
        assert mirror.nested(exact=True) == data
    for name in "out.yml", "out.json":
        assert "Warning" not in store.run(f"export --prefix /p --exact -o {name}")
        assert yaml.safe_load(Path(name).read_text()) == data
        store.run(f"diff {name} --prefix /p --exact --prune")
    assert store.run("export --prefix /p/~01 --exact --format env").endswith("\nA_B=1\n")
    store.put({"/p/web/host": "secret"})
    assert '"host": "secret"' in store.run("export --prefix /p --exact --format json")
    assert ("add --exact" in store.run("export --prefix /p --format json")) == store.is_etcd
    assert "--empty-map" in store.refused("import c --prefix /p --empty-map x", 128)

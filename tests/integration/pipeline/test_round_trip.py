"""What an import has stored comes back as the same data."""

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


@on_one_store
def test_booleans_without_metadata_are_booleans_for_every_reader(store: StoreUnderTest) -> None:
    write_files(".", {"a.csv": "k,v\nsheet,FALSE ", "a.env": "env=False\nnone=NULL\nword=no"})
    store.run("import a.csv --prefix /p --key-template {k} --value-field v")
    store.run("import a.env --prefix /p")
    expected = {"sheet": False, "env": False, "none": None, "word": "no"}
    with store.client.mirror("/p/") as mirror:
        assert mirror.nested() == expected
    for name, parse in {"out.json": json.loads, "out.yml": yaml.safe_load}.items():
        store.run(f"export --prefix /p -o {name}")
        assert parse(Path(name).read_text()) == expected


@on_one_store
def test_text_that_only_ruby_would_convert_gets_quotes(store: StoreUnderTest) -> None:
    texts = "nULL", "tRUE", "fAlse", "0x1,F", "0b1,0", ".e+3"
    store.put({f"/p/{number}{text}": text for number, text in enumerate(texts)})
    store.run("export --prefix /p -o out.yml")
    assert Path("out.yml").read_text().split()[1::2] == [f"'{text}'" for text in texts]


@on_one_store
@pytest.mark.parametrize("prefix", ["", "/", "/p/", "p/"])
@pytest.mark.parametrize("flags", ["", "--override", "--lists numbered"])
def test_a_name_at_the_top_keeps_its_slash(store: StoreUnderTest, prefix: str, flags: str) -> None:
    data = {"/api": {"pin": "80", "/v1": ["a"]}, "/docs/ui": 1, "/": "home", "web": {"/ui2": 2}}
    Path("in.json").write_text(json.dumps(data))
    store.run(f"import in.json {flags}" + f" --prefix {prefix}" * bool(prefix))
    with store.client.mirror(prefix) as mirror:
        assert mirror.nested() == data
    store.run("export -o out.yml" + f" --prefix {prefix}" * bool(prefix))
    assert yaml.safe_load(Path("out.yml").read_text()) == data

"""What an import has stored comes back as the same data."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.integration.pipeline.store import StoreUnderTest, on_one_store


@on_one_store
def test_the_yaml_export_keeps_the_spelling_of_words(store: StoreUnderTest) -> None:
    text = "a: False\nb: TRUE\nc: ~\nd: Null\ne: 'no'\nf: ''\n"
    Path("in.yml").write_text(text)
    store.run("import in.yml --prefix /p")
    store.run("export --prefix /p -o out.yml")
    assert Path("out.yml").read_text() == text
    store.run("export --prefix /p -o out.json")
    assert [*json.loads(Path("out.json").read_text()).values()] == [*store.contents().values()]


@on_one_store
@pytest.mark.parametrize("text", ["~", "null", "Null", "NULL"])
def test_a_template_knows_each_null(store: StoreUnderTest, text: str) -> None:
    store.put({"/p/a": text, "/p/b": "False"})
    for test in "", "is none", "!= none":
        Path("t.j2").write_text(f"{{{{ 1 if key('a') {test} else 2 }}}}")
        assert "`| fromjson`" in store.run("render t.j2 - --prefix /p", 1)
    Path("t.j2").write_text("{{ key('a') | fromjson is none }} {{ not key('b') | fromjson }}")
    assert store.run("render t.j2 - --prefix /p") == "True True"

"""A reviewer sees each option that a pull request can set."""

import json
from pathlib import Path

import pytest

from tests.integration.pipeline.store import on_one_store
from tests.support.files.pipeline_sources import write_files

pytestmark = on_one_store
SOURCES = ["config --prefix /p/ --prune", "--env-dir config --env p"]


def define(source, patterns):
    options = {"exclude": [f"optional:{pattern}" for pattern in patterns], "ignore": ["*.md"]}
    if "--env" in source:
        options["environments"] = {"p": {"layers": ["a.yml"], "prefix": "/p/", "prune": True}}
    write_files("config", {"a.yml": "a: 1", ".kvnode.yml": json.dumps(options)})


@pytest.mark.parametrize("source", SOURCES)
def test_no_pattern_is_left_out(store, source):
    patterns = [f"tmp/cache-of-service-{number}/**" for number in range(60)]
    define(source, patterns)
    store.run(f"import {source}")
    for command in f"diff {source} --save saved", "import --plan saved --dry-run":
        for format in "simple", "json", *(["markdown"] if "diff" in command else []):
            output = store.run(f"{command} -w {format}")
            assert [name for name in (*patterns, "*.md", "prune") if name not in output] == []


def test_options_that_fit_no_comment_are_refused(store):
    define(SOURCES[1], [f"{number}/{'x' * 400}" for number in range(100)])
    assert "too long for a comment" in store.refused(f"diff {SOURCES[1]} -w markdown", 2)


def test_a_comment_shows_the_flags(store):
    Path("a.yml").write_text("a: 1")
    store.run("import a.yml --prefix /p/")
    comment = store.run("diff a.yml --prefix /p/ --prune --exclude optional:b -w markdown")
    assert '# prefix: /p/\n# prune: true\n# exclude: ["b"]' in comment

"""A reviewer sees each option that a pull request can set."""

import gzip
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


def save_plan_with_options(store, options):
    Path("a.json").write_text('{"a": 1}')
    store.run("import a.json --prefix /p/")
    store.run("diff a.json --prefix /p/ --save plan")
    version, head, rest = gzip.decompress(Path("plan").read_bytes()).split(b"\n", 2)
    head = json.dumps(json.loads(head) | {"options": options}).encode()
    Path("plan").write_bytes(gzip.compress(b"\n".join([version, head, rest])))


def test_the_name_of_a_saved_option_stays_text(store):
    save_plan_with_options(store, json.dumps({"\x1b[2J\n+ /p/b": True}))
    assert "# \\x1b[2J\\n+ /p/b: true" in store.run("import --plan plan --dry-run").splitlines()


def test_saved_options_that_are_nested_too_deeply_are_refused(store):
    save_plan_with_options(store, "[" * 1_000_000)
    assert "is not a plan, or it is corrupt" in store.refused("import --plan plan")

"""A command does what was meant, or says what it did instead."""

import json
import subprocess
from pathlib import Path

import pytest

from kvnode import pipeline
from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files
from tests.support.servers.node import CLI


def test_a_removed_setting_is_counted(store: StoreUnderTest) -> None:
    store.put({"/p/l/0": "a", "/p/l/1": "b", "/p/gone": "c", "/p2/x": ""})
    Path("a.yml").write_text("l: [a, c]\nnew: 1")
    source = "a.yml --lists numbered --prefix /p"
    kept = ", 1 other key kept (no --prune), "
    assert kept in store.run(f"diff {source} --save plan -w markdown", 1)
    assert kept in store.run("import --plan plan")
    assert store.run(f"diff {source}").startswith(f"0 to add, 0 to change{kept}3 unchanged")
    for command in "diff", "import":
        assert json.loads(store.run(f"{command} {source} -w json"))["kept"] == 1
    assert "1 deleted" in store.run(f"import {source} --prune")
    assert "0 to delete" in store.run(f"diff {source}")


@pytest.mark.usefixtures("with_users")
def test_no_count_without_permission(store: StoreUnderTest) -> None:
    Path("a.yml").write_text("a: {x: 1}")
    source = "a.yml --prefix / --user writer:secret"
    assert "1 to add, 0 to change, 0 unchanged" in store.run(f"diff {source}", 1)
    assert "1 added, 0 changed, 0 unchanged" in store.run(f"import {source}")


@on_one_store
@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize(
    ("command", "wrong", "right", "expected"),
    [
        ("export --prefix /p -o", "out.txt", "out.jsonl", "out.txt is written as jsonl"),
        ("export --prefix /p --format yaml -o", "out.json", "out.txt", "its name says json"),
        ("export --prefix /p", "-w json", "--format json", "this is JSONL"),
        ("export --prefix /exact --exact", "", "--format json", "no effect on jsonl"),
        ("export --prefix /exact --format yaml", "", "--exact", "add --exact"),
        ("export --prefix /list --format yaml", "", "--lists numbered", "the same --lists"),
        ("export --prefix /env --format env", "", "--keep-names", "becomes 'TF_VAR_A'"),
        ("import a.yml --prefix /p --show-values", "", "--dry-run", "only with --dry-run"),
        ("revert {last} --prefix /p --dry-run", "{first}", "", "changed no key under /p/"),
        ("history --prefix", "/typo", "/p", "no revision was found"),
        ("blame --prefix", "/typo", "/p", "no key matches"),
        ("history -w json --prefix", "/typo", "/p", "no revision was found"),
        ("blame -w json --prefix", "/typo", "/p", "no key matches"),
        ("du --prefix", "/typo", "/p", "there are no keys under /typo/"),
        ("render --prefix /list", "folder.j2 -", "good.j2 -", "no keys under '/list/typo/'"),
        ("render --prefix /list", "whole.j2 -", "good.j2 -", "gives its default"),
    ],
)
def test_a_mistake_gets_a_remark(
    store: StoreUnderTest, command: str, wrong: str, right: str, expected: str
) -> None:
    first = store.revision + 1
    store.put({"/exact/a": '"b"', "/list/l/0": "a", "/env/TF_VAR_a": "1"})
    store.put({"/p/a": "1", "/p/secret": "b"})
    files = {
        "a.yml": "a: 1",
        "folder.j2": "{{ keys('typo') }}",
        "whole.j2": "{{ key('/list/l/0', 1) }}",
        "good.j2": "{{ keys('l') }} {{ key('optional', 1) }}",
    }
    write_files(".", files)
    words = {"url": store.url, "first": first, "last": store.revision}
    assert expected in store.run(f"{command} {wrong}".format(**words))
    printed = store.run(f"{command} {right}".format(**words))
    assert not any(text in printed for text in (expected, "Warning", "Note"))


@on_one_store
def test_no_false_or_doubled_remarks(store: StoreUnderTest) -> None:
    store.put({"/p/status/0": "ok", "/p/status/404": "missing"})
    assert "Warning" not in store.run("export --prefix /p --format yaml")
    Path("a.yml").write_text("a: 1")
    assert "matches no key" not in store.run("import a.yml --prefix /p --exclude status")
    printed = store.run(f"rollback --prefix p --at {store.revision}", 1)
    assert printed.count("Warning") == 1 and "but /p/ has 3" in printed


@on_one_store
def test_the_python_functions(store: StoreUnderTest) -> None:
    client = store.client
    store.put({"/p/d/PATH": "1"})
    with open("out.yaml", "wb") as redirected:
        [warning] = pipeline.export(client, redirected, prefix="/p", format="jsonl").warnings
    assert "out.yaml is written as jsonl" in warning
    with pytest.raises(pipeline.PipelineError, match="allow='PATH'"):
        pipeline.export(client, "a.env", prefix="/p/d", allow="LD_*")
    assert pipeline.export(client, "a.env", prefix="/p/d", allow="PATH").keys == 1
    assert pipeline.history(client, prefix="/p", limit=0).revisions
    assert pipeline.usage(client, prefix="/p", limit=0).folders


@on_one_store
@pytest.mark.filterwarnings("error::UserWarning")
def test_a_report_on_a_mistyped_prefix(store: StoreUnderTest) -> None:
    client = store.client
    store.put({"/p/a": "1", "/other": "1"})
    now = store.revision
    for report in (
        lambda **options: pipeline.history(client, since=now, **options),
        lambda **options: list(pipeline.blame(client, **options)),
        lambda **options: pipeline.usage(client, **options),
        lambda **options: pipeline.compare_revisions(client, old=now, new=now, **options),
    ):
        with pytest.warns(UserWarning, match="under p/, but /p/ has 1") as caught:
            report(prefix="p")
        assert [warning.filename for warning in caught] == [__file__]
        report(prefix="p", warn=False)
        report(prefix="/p")


@on_one_store
@pytest.mark.slow(seconds=20)
def test_what_a_shell_sees(store: StoreUnderTest) -> None:
    def run(command: str) -> str:
        words = [*CLI, *command.split()]
        return subprocess.check_output(words, stderr=subprocess.STDOUT, text=True, timeout=60)

    Path("a.yml").write_text("TF_VAR_my-zone: a")
    run("import a.yml --prefix /p")
    assert "see --keep-names" in run("exec --prefix /p -- true")
    assert run("exec --prefix /p --keep-names -- printenv TF_VAR_my-zone") == "a\n"
    assert "a shell can't set" in store.run("export --prefix /p --format env --keep-names", 1)
    store.put({"/exact/a": '"b"'})
    assert "keep their quotes" in run("exec --prefix /exact -- true")

"""`exec` and `render` after an exact import and an ordinary put."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from kvnode.sidecar.rendered_files import RenderedFiles
from kvnode.sidecar.template import Template
from tests.integration.pipeline.store import StoreUnderTest


@pytest.fixture(autouse=True)
def imported(store: StoreUnderTest) -> None:
    store.run("import - --format yaml --exact --prefix /p", stdin='db/password: a"b\nport: 80')
    store.put({"/p/host": "db"})
    Path("a.j2").write_text('{{ key("db/password", "") }} {{ key("port") }} {{ key("host") }}')


def test_exec(store: StoreUnderTest, become: Mock) -> None:
    store.put({f"/shared/{name}": "text" for name in "abcd"})
    assert (
        "add --exact" in store.run("exec --prefix /shared --prefix /p -- true")
    ) == store.is_etcd
    assert not store.run(f"exec --prefix /shared --prefix /p {'--exact' * store.is_etcd} -- true")
    _, variables = become.call_args.args
    assert variables.items() >= {(b"DB_PASSWORD", b'a"b'), (b"PORT", b"80"), (b"HOST", b"db")}


def test_decoded_variables_are_checked(store: StoreUnderTest, become: Mock) -> None:
    store.put({"/p/ld~1preload": '"a"', "/p/nul": '"\\u0000"', "/p/db/password": "b"})
    printed = store.run("exec --prefix /p --exact -- true", 1)
    assert "--allow LD_PRELOAD" in printed and "NUL" in printed and "would both set" in printed


def test_render(store: StoreUnderTest) -> None:
    printed = store.run("render a.j2 - --prefix /p")
    assert "add --exact" in printed if store.is_etcd else printed == 'a"b 80 db'
    assert store.run("render a.j2 - --prefix /p --exact") == 'a"b 80 db'
    store.put({"/p/db/password": "b"})
    assert "two keys are named" in store.run("render a.j2 - --prefix /p --exact", 1)


def test_a_template_stays_exact_when_it_is_read_again() -> None:
    files = RenderedFiles({Path("a"): Template("a.j2", exact=True)}, "", "", seconds=1, mode=None)
    files.read_templates()
    assert files.templates[Path("a")].exact

"""How the variables of a later prefix replace those of an earlier one."""

import pytest

from kvnode.base.errors import CallerError
from kvnode.client.recipes.key_codec import Codec
from kvnode.sidecar.variables import as_variables, layered_variables
from tests.support.files.pipeline_sources import entries


@pytest.mark.parametrize(
    ("shared", "own", "result"),
    [
        ("db/host db/port", "db.port", "DB_HOST=shared DB_PORT=own"),
        ("a/0/x a/1/x a-b", "a/0/y", "A_B=shared A_0_Y=own"),
        ("a/0 a/1", "a", "A=own"),
        ("a", "a/00 a/01", "A_00=own A_01=own"),
        ("s/a/0 s/a/1", "s.a[0]", "S_A_0_=own"),
        ("a/0 a/1", "a/1", "A_0=shared A_1=own"),
        ("page/404", "page/500", "PAGE_404=shared PAGE_500=own"),
    ],
)
def test_a_later_prefix_wins(shared: str, own: str, result: str) -> None:
    pairs = [
        (f"/{folder}/{name}".encode(), folder.encode())
        for folder, names in {"own": own, "shared": shared}.items()
        for name in names.split()
    ]
    variables = layered_variables([Codec(b"/shared/"), Codec(b"/own/")], entries(pairs), allow=())
    assert b" ".join(map(b"=".join, variables.items())).decode() == result


def test_kept_names() -> None:
    keys = b"/a/TF_VAR_region", b"/a/db/max-size", b"/a/l/0", b"/a/l/1", b"/b/l/0", b"/b/L"
    pairs = [(key, b"1") for key in keys]
    variables = layered_variables(
        [Codec(b"/a/"), Codec(b"/b/")], entries(pairs), (), keep_names=True
    )
    assert variables.keys() == {b"TF_VAR_region", b"db_max-size", b"l_0", b"L"}
    with pytest.raises(CallerError, match="only letters"):
        as_variables(b"", [(b"PATH=a", b"1")], keep_names=True)


@pytest.mark.parametrize("name", ["http_proxy", "npm_config_script-shell", "LD_PRELOAD"])
def test_kept_names_are_protected(name: str) -> None:
    pairs = [(name.encode(), b"1")]
    with pytest.raises(CallerError, match=f"--allow {name}"):
        as_variables(b"", pairs, keep_names=True)
    assert as_variables(b"", pairs, [name], keep_names=True) == dict(pairs)

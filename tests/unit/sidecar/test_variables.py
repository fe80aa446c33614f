"""How the variables of a later prefix replace those of an earlier one."""

from __future__ import annotations

import pytest

from kvnode.sidecar.variables import layered_variables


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
    variables = layered_variables([b"/shared/", b"/own/"], pairs, allow=())
    assert b" ".join(map(b"=".join, variables.items())).decode() == result

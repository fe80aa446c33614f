"""The tables of `kvnode top` fit a terminal, and cut nothing that a limit needs."""

from itertools import product
from typing import Any

from kvnode.cli.output.load_table import client_lines, key_lines
from kvnode.client.load import MODEST, ClientLoad, KeyLoad

TEXTS = "user", "address", "name"


def test_clients_fit_80_columns() -> None:
    users = "", "billing", "kube-apiserver-etcd-client", "u" * 80
    addresses = "10.0.0.1", "192.168.100.200", ":".join(["abcd"] * 8)
    for user, address, value in product(users, addresses, (0, 9.99, 9999.6, 999_999, 9e8)):
        numbers: dict[str, Any] = dict.fromkeys(MODEST.keys() - {"bytes"} | {"bytes_in"}, value)
        client = ClientLoad(user, address, "n" * 64, limited=True, **numbers)
        lines = client_lines([client], TEXTS, 80)
        assert max(map(len, lines)) <= 80
        assert {user or "-", address} <= set(" ".join(lines).split())


def test_a_usual_client_takes_one_line() -> None:
    client = ClientLoad("shop", "10.20.30.40", "grpc-python/1.76.0", 1, 8.5, work=47_400)
    for width, name in (80, "grpc-python/1.7…"), (120, client.name):
        _, row, _ = client_lines([client], TEXTS, width)
        assert " ".join(row.split()) == f"shop 10.20.30.40 {name} 1 8.5 0 0 0B 47k 0 0 0"


def test_a_long_key_goes_on_in_the_next_line() -> None:
    key = "/registry/pods" * 10
    _, *rows, _ = key_lines([KeyLoad(key, 1, 2, 3)], "key", 80)
    assert max(map(len, rows)) == 80 and "".join(row.split()[-1] for row in rows) == key

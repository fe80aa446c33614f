"""Gives etcd and kvnode the same generated spellings of listen, advertise and peer URLs.

Both must start or refuse alike, and accept connections at the same addresses. The exceptions are in
ONLY_KVNODE_STARTS, and docs/reference/etcd.md lists them. test_addresses.py runs these tests in a
network namespace, where the ports are free.
"""

import socket
from collections.abc import Iterable
from pathlib import Path
from random import Random

from kvnode import Client
from kvnode.base.connections.ports import join_host_port
from kvnode.base.errors import RequestError
from tests.support.faults.local_addresses import add_addresses, name_hosts
from tests.support.servers.etcd import Etcd, require
from tests.support.servers.node import Node

ADDRESSES = "127.0.0.1", "::1", "10.99.0.1", "fd00::1", "fe80::1%eth0"
HOSTS = "10.99.0.1 four.test both.test", "fd00::1 six.test both.test"
PORTS = {
    "listen-client-urls": 2379,
    "listen-peer-urls": 2380,
    "listen-metrics-urls": 2381,
    "advertise-client-urls": 2379,
    "initial-advertise-peer-urls": 2380,
}

# Each row has the spellings of one host.
EVERYWHERE = "0.0.0.0", "[::]", "[0:0:0:0:0:0:0:0]", "[::ffff:0.0.0.0]"
IPS = (
    ("127.0.0.1", "[::ffff:127.0.0.1]", "[::FFFF:7f00:1]"),
    ("[::1]", "[0::0001]"),
    ("10.99.0.1", "[::ffff:10.99.0.1]"),
    ("[fd00::1]", "[FD00:0:0:0:0:0:0:1]", "[fd00:0000::0001]"),
)
NAMES = ("four.test", "FOUR.test"), ("six.test", "Six.Test"), ("both.test", "both.TEST")

LISTEN = tuple(flag for flag in PORTS if flag.startswith("listen"))
BOTH_REFUSE = (
    *((flag, "http://:{port}") for flag in PORTS),
    *((flag, "http://127.000.000.001:{port}") for flag in LISTEN),
    *((flag, "http://0.0.0.0:{port},http://[::]:{port}") for flag in LISTEN),
    *((flag, "http://[::1]:{port},http://0.0.0.0:{port}") for flag in LISTEN),
    *((flag, "http://[fd00::2]:{port}") for flag in LISTEN),
)
BOTH_START = (
    ("advertise-client-urls", "http://six.test.:{port}"),
    ("advertise-client-urls", "http://[fe80::1%25eth0]:{port}"),
    ("initial-advertise-peer-urls", "http://six.test.:{port}"),
    ("initial-advertise-peer-urls", "http://[fe80::1%25eth0]:{port}"),
)
ONLY_KVNODE_STARTS = (
    *((flag, "http://127.0.0.1:{port}/") for flag in PORTS),
    *((flag, "http://both.test:{port}") for flag in LISTEN),
    *((flag, "http://[fe80::1%25eth0]:{port}") for flag in LISTEN),
    ("listen-peer-urls", "http://[::1]:{port},http://[0::1]:{port}"),
)
UNUSUAL = (*BOTH_REFUSE, *BOTH_START, *ONLY_KVNODE_STARTS)


def spell(random: Random, hosts: Iterable[tuple[str, ...]], port: int) -> list[str]:
    """Returns a URL for each host, in a random order."""
    urls = [
        f"{random.choice(['http', 'HTTP'])}://{random.choice(spellings)}:{port}"
        for spellings in hosts
    ]
    return random.sample(urls, len(urls))


def generate(random: Random) -> dict[str, list[str]]:
    """Returns flags that etcd accepts."""
    flags = {}
    for flag in LISTEN:
        hosts = random.choice([[EVERYWHERE], random.sample(IPS, random.randint(1, 3))])
        urls = spell(random, hosts, PORTS[flag])
        urls = [url.replace("]:", random.choice(["]:", "]:0"])) for url in urls]
        flags[flag] = urls + random.choice([[], urls[:1]])  # A URL may be given twice.
    flags["advertise-client-urls"] = spell(random, random.sample(IPS + NAMES, 2), 2379)
    own = random.sample(IPS, random.randint(1, 2)) if random.random() < 0.5 else [NAMES[1]]
    flags["initial-advertise-peer-urls"] = spell(random, own, 2380)
    flags["initial-cluster"] = [f"peer={url}" for url in spell(random, own, 2380)]
    return flags


def accepts(address: str, port: int) -> bool:
    try:
        socket.create_connection((address, port)).close()
    except ConnectionRefusedError:
        return False
    return True


def add_learner() -> None:
    """Makes a single kvnode member open its peer port. Errors: RequestError if it cannot."""
    address = next(address for address in ADDRESSES if accepts(address, 2379))
    with Client(join_host_port(address, 2379), timeout=60) as client:
        client.member_add(["http://127.0.0.1:1"], learner=True)


def outcome(server: Etcd | Node, flags: dict[str, list[str]]) -> set[tuple[str, int]] | None:
    """Returns the addresses at which the server accepts connections, or None if it refuses."""
    server.argv = [
        *server.argv[: server.argv.index("--data-dir") + 2],
        "--name=peer",
        "--heartbeat-interval=10",
        "--election-timeout=100",
        *(f"--{flag}={','.join(urls)}" for flag, urls in flags.items()),
    ]
    try:
        server.start()
        add_learner()
        listeners = ((address, PORTS[flag]) for address in ADDRESSES for flag in LISTEN)
        return {listener for listener in listeners if accepts(*listener)}
    except RuntimeError, RequestError:
        return None
    finally:
        server.kill()


def compare(folder: Path, seeds: Iterable[int]) -> None:
    """An even seed gives ordinary flags. An odd one replaces a flag by a row of UNUSUAL."""
    require("etcd")
    add_addresses("10.99.0.1", "fd00::1", "fe80::1")
    name_hosts(folder, *HOSTS)
    differences = []
    for seed in seeds:
        flags = generate(Random(seed))
        unusual = UNUSUAL[seed // 2 % len(UNUSUAL)] if seed % 2 else None
        if unusual:
            flag, urls = unusual
            flags[flag] = urls.format(port=PORTS[flag]).split(",")
            flags["initial-cluster"] = [f"peer={u}" for u in flags["initial-advertise-peer-urls"]]
        theirs = outcome(Etcd(folder / f"etcd-{seed}"), flags)
        ours = outcome(Node(folder / f"kvnode-{seed}"), flags)
        if unusual in ONLY_KVNODE_STARTS:
            is_expected = theirs is None and ours is not None
        else:
            is_expected = ours == theirs and (ours is None) == (unusual in BOTH_REFUSE)
        if not is_expected:
            differences.append(f"seed {seed}, {unusual}: {flags}: etcd {theirs}, kvnode {ours}")
    assert not differences, "\n".join(differences)


def test_a_few_seeds(tmp_path: Path) -> None:
    compare(tmp_path, [0, 2, 11, 17])


def test_every_unusual_spelling(tmp_path: Path) -> None:
    compare(tmp_path, range(2 * len(UNUSUAL)))

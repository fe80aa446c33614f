"""The files that a release's commands have saved, in tests/data/saved/VERSION/KIND.tar.xz.

    snapshot     snapshot.db     from `kvnode snapshot save`
    cluster      n1/ n2/ n3/     the directories of three members that were killed
    archive      archive/        from `kvnode backup --follow`, not encrypted
    contexts     config/         the XDG_CONFIG_HOME of `kvnode context save` and `use`
    exec-cache   shop.cache      from `kvnode exec --cache`
    export       shop.jsonl      from `kvnode export`
    load-test    run.json        from `kvnode bench --save`

Each also has contents.json: what the store had then, as `contents` returns it. Some of these files
name addresses, so their nodes use fixed ones. record_saved.py writes them.
"""

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from kvnode import connect
from tests.cluster.versions.builds import NEW, Build
from tests.releases.stored import PASSWORD
from tests.support.paths import DATA
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

SAVED = DATA / "saved"
HOSTS = {"n1": "127.0.80.1", "n2": "127.0.80.2", "n3": "127.0.80.3"}
CLIENT_PORT, PEER_PORT = 9379, 9380  # below the ports of all other tests
URL = f"http://{HOSTS['n1']}:{CLIENT_PORT}"
LOGIN = f"--endpoints={URL} --user=root:{PASSWORD}"
PREFIX = "/shop/"
LEASED = b"leased"


@contextmanager
def reserved_addresses() -> Iterator[None]:
    """Waits until no other run of the tests uses the fixed addresses."""

    def reserve() -> bool:
        with suppress(OSError):
            reservation.bind("\0kvnode-test-saved-files")
            return True
        return False

    with socket.socket(socket.AF_UNIX) as reservation:
        wait_until(reserve, "the fixed addresses are free", 300)
        yield


def peer_url(name: str) -> str:
    return f"http://{HOSTS[name]}:{PEER_PORT}"


@contextmanager
def members(folder: Path, count: int, build: Build = NEW) -> Iterator[list[Node]]:
    """Runs a cluster on the directories n1, n2, ... in `folder`. The first member serves URL."""
    names = list(HOSTS)[:count]
    nodes = [
        Node(
            folder / name,
            f"--name={name}",
            f"--listen-peer-urls={peer_url(name)}",
            f"--initial-advertise-peer-urls={peer_url(name)}",
            f"--initial-cluster={','.join(f'{each}={peer_url(each)}' for each in names)}",
            "--wal-segment-bytes=64KiB",
            "--bcrypt-cost=4",
        )
        for name in names
    ]
    nodes[0].argv[nodes[0].argv.index(f"http://{nodes[0].address}")] = URL
    with ExitStack() as running:
        with ThreadPoolExecutor() as pool:  # none becomes ready without a quorum
            list(pool.map(lambda node: running.enter_context(build.adopt(node)), nodes))
        yield nodes


def contents(url: str = URL) -> dict[str, Any]:
    """Returns a member's keys, leases and users, in the types of JSON."""
    with connect(url, user="root", password=PASSWORD) as client:
        kvs = client.range("", prefix=True, metadata=True).kvs
        return {
            "keys": {
                kv.key.decode(): {
                    "value": kv.value.hex(),
                    "metadata": kv.metadata.hex(),
                    "revisions": [kv.create_revision, kv.mod_revision, kv.version],
                    "lease": kv.lease,
                }
                for kv in kvs
            },
            "leases": [lease.id for lease in client.leases().leases],
            "users": list(client.user_list().users),
        }

"""Kills the node's processes and `kvnode import` itself during an import."""

import random
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from kvnode import Client
from tests.support.servers.node import CLI, ROLES, Node

VICTIMS = (*ROLES, "node", "import")


def import_with_kills(folder: Path, records: int, victims: list[str], atomic: bool) -> None:
    """Imports a new version of all keys for each victim, and kills it on the way."""
    rng = random.Random(records)
    path = folder / "records.jsonl"
    with (
        Node(folder / "data", "--flush-interval", "200ms") as node,
        Client(node.endpoint, timeout=60) as client,
    ):
        for version, victim in enumerate(victims, 1):
            path.write_text(
                "".join(f'{{"key":"{number}","value":"{version}"}}\n' for number in range(records))
            )
            words = [
                *CLI,
                "import",
                str(path),
                "--prefix=i/",
                f"--no-atomic={not atomic}",
                "--endpoints",
                rng.choice([node.endpoint, node.address]),
            ]
            pace = [] if atomic else [f"--max-rate={records}"]
            with (
                client.watch("i/0") as first_key,
                subprocess.Popen(words + pace, env=node.env, stdout=subprocess.DEVNULL) as tool,
            ):
                if atomic:
                    with suppress(subprocess.TimeoutExpired):
                        tool.wait(rng.random())
                else:
                    first_key.take(timeout=120)
                if victim == "import":
                    tool.kill()
                elif victim == "node":
                    node.kill()
                    node.start()
                else:
                    node.kill_process(victim)
                assert tool.wait(120) == 0 or victim == "import"
            if atomic:
                found = client.range("i/", prefix=True).kvs
                assert len(found) in (0, records) and len({kv.mod_revision for kv in found}) <= 1
            if tool.returncode:
                subprocess.run(words, env=node.env, stdout=subprocess.DEVNULL, check=True)
            found = client.range("i/", prefix=True).kvs
            assert len(found) == records
            assert {(int(kv.value), kv.version) for kv in found} == {(version, version)}
    node.fsck()


@pytest.mark.slow(seconds=20)
def test_import_under_kills(tmp_path: Path) -> None:
    import_with_kills(tmp_path, 2000, list(VICTIMS), atomic=False)


@pytest.mark.slow(seconds=120)
@pytest.mark.parametrize("atomic", [True, False])
def test_import_under_many_kills(tmp_path: Path, atomic: bool) -> None:
    import_with_kills(tmp_path, 30_000, [*VICTIMS] * 2, atomic)

"""A node's sockets are private files in its data directory, however long that path is."""

import os
import stat
from contextlib import ExitStack, suppress
from pathlib import Path

from kvnode.client.client import Client
from tests.support.servers.node import Node


def bound_addresses(node: Node) -> set[str]:
    """Returns the addresses of the Unix sockets of all the node's processes."""
    own = set()
    for pid in node.pids():
        # The process that has copied the database may be exiting.
        with suppress(FileNotFoundError, ProcessLookupError):
            for fd in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(FileNotFoundError):  # closed since it was listed
                    own.add(os.readlink(fd).removeprefix("socket:"))
    rows = [line.split() for line in Path("/proc/net/unix").read_text("latin-1").splitlines()]
    return {row[7] for row in rows[1:] if len(row) > 7 and f"[{row[6]}]" in own}


def test_two_nodes_with_long_paths(tmp_path: Path) -> None:
    """The paths differ only after more bytes than a socket's address can have."""
    parent = tmp_path / ("ü" * 100) / ("long " * 40)
    with ExitStack() as stack:
        nodes = [stack.enter_context(Node(parent / name)) for name in "ab"]
        for node in nodes:
            node.kill_process("consensus")
            with Client(node.endpoint, timeout=60) as client:
                assert client.put(b"key").header.revision == 2
                client.defragment()
            run, pids = node.data_dir / "run", node.process_ids()
            names = {"copier", "relay", "native-0"}
            names |= {f"{role}.{pids[role]}" for role in ("consensus", "applier")}
            assert {address.rpartition("/")[2] for address in bound_addresses(node)} == names
            assert all((run / name).is_socket() for name in names)
            assert stat.S_IMODE(run.stat().st_mode) == 0o700
    assert not any((node.data_dir / "run").exists() for node in nodes)

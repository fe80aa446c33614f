"""Reads the database of a node from a test, with the changes that are still in its memtables.

Only a node's own processes can reach its tables. With `SHARED` in its environment, its applier
also hands their registry to whoever connects to a socket in the run folder
(support/servers/patched_node).
"""

import os
import socket
import struct
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING

from kvnode._core.mvcc.meta_values import applied_position
from kvnode._core.storage.memtable import Memtable
from kvnode._core.storage.store_txn import ReadTxn
from kvnode.base.errors import DiskError
from kvnode.base.trees import TREE_META
from kvnode.server.process import run_folder, short_path
from kvnode.storage.layout import current_generation
from kvnode.storage.memtable_registry import MemtableRegistry
from kvnode.storage.store import open_database, open_for_read
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from tests.support.servers.node import Node

SHARED = {"KVNODE_TEST_SHARE_TABLES": "1"}
SOCKET = "tables"
WAIT_SECONDS_MAX = 90.0


def share(registry: MemtableRegistry, run: str) -> None:
    """Starts the thread that hands out the registry. Runs in the applier."""
    path = os.path.join(run, SOCKET)
    if os.path.exists(path):
        os.unlink(path)
    listener = socket.create_server(path, family=socket.AF_UNIX)

    def serve() -> None:
        while True:
            with listener.accept()[0] as peer:
                socket.send_fds(peer, [b"r"], [registry._receiver.fileno()])

    threading.Thread(target=serve, name="share-tables", daemon=True).start()


def _run_folder(node: Node) -> str:
    return run_folder(str(node.data_dir.absolute()))


def _borrow(node: Node) -> MemtableRegistry:
    with socket.socket(socket.AF_UNIX) as link, ExitStack() as stack:
        run = os.open(_run_folder(node), os.O_PATH)
        stack.callback(os.close, run)
        link.settimeout(WAIT_SECONDS_MAX)
        link.connect(os.path.join(short_path(run), SOCKET))
        fds = socket.recv_fds(link, 1, 1)[1]
    if not fds:
        raise ConnectionError("the applier has exited")
    registry = MemtableRegistry()
    registry._receiver.close()
    registry._receiver = socket.socket(fileno=fds[0])
    return registry


def _read_running[Result](node: Node, look: Callable[[ReadTxn], Result]) -> Result:
    registry, run = _borrow(node), _run_folder(node)
    store, generation = open_for_read(node.data_dir / "member" / "state", registry, run=run)
    with closing(store), store.begin_read() as txn, registry.files(generation) as files:
        # The node's epoch is not shared, so compare the lists instead.
        if [os.fstat(fd).st_ino for fd in files] != [table.inode for table in store.tables]:
            raise DiskError("the tables have changed")
        return look(txn)


def read_database[Result](node: Node, look: Callable[[ReadTxn], Result]) -> Result:
    """Returns `look(txn)`. A node that is not running has only what it has flushed.

    Blocking: while the applier restarts, or the member is in quarantine.
    """
    until = time.monotonic() + WAIT_SECONDS_MAX
    while node.running():
        try:
            return _read_running(node, look)
        except OSError, DiskError:
            if time.monotonic() > until:
                raise
            time.sleep(0.005)
    database, _ = open_database(node.data_dir / "member" / "state")
    with closing(database), database.begin_read() as txn:
        return look(txn)


def applied(node: Node) -> tuple[int, int]:
    """Returns a node's applied index and state hash."""

    def look(txn: ReadTxn) -> tuple[int, int]:
        (digest,) = struct.unpack("<Q", txn.get(TREE_META, b"hash") or bytes(8))
        return applied_position(txn)[0], digest

    return read_database(node, look)


def changed_tables(node: Node) -> dict[int, int]:
    """Returns the bytes of each table that has not been flushed, by inode."""
    generation = current_generation(node.data_dir / "member" / "state") or 0
    with _borrow(node).files(generation) as files:
        tables = [Memtable(fd) for fd in files]
    return {table.inode: table.used_bytes for table in tables if table.has_changes}


def wait_flushed(node: Node) -> None:
    """Waits until all that the node has applied so far is read from its database."""
    tables = changed_tables(node)
    wait_until(lambda: not tables.keys() & changed_tables(node), "the tables are flushed")

"""Lists the processes that pin pages of a running node's database, from LMDB's reader table."""

import ctypes

from kvnode._core.storage import lmdb_store
from kvnode.server.process import run_folder
from kvnode.storage.layout import current_generation, folder_of
from kvnode.storage.reader_tables import database_link
from tests.support.servers.node import Node

_NOSUBDIR, _RDONLY = 0x4000, 0x20000
_OnLine = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p)


def pinning(node: Node) -> set[int]:
    """Returns the pids that have a read transaction on the current generation, dead or alive."""
    state = node.data_dir / "member" / "state"
    folder = folder_of(state, current_generation(state) or 0)
    link = database_link(run_folder(str(node.data_dir.absolute())), folder)
    # This finds the functions in the node's own LMDB, which may not be the system's.
    lmdb, env, rows = ctypes.CDLL(lmdb_store.__file__), ctypes.c_void_p(), []
    assert lmdb.mdb_env_create(ctypes.byref(env)) == 0
    try:
        assert lmdb.mdb_env_open(env, bytes(link), _NOSUBDIR | _RDONLY, 0o600) == 0
        lmdb.mdb_reader_list(env, _OnLine(lambda line, _: rows.append(line.split()) or 0), None)
    finally:
        lmdb.mdb_env_close(env)
    return {int(row[0]) for row in rows if row[-1].isdigit()}  # pid, thread, transaction or "-"

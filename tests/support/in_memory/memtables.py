"""Memtables for tests. As a program, this module reads a table while it is written."""

from concurrent.futures import ThreadPoolExecutor

from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.memtable import Memtable
from kvnode.base.system.system_calls import memfd_create
from tests.ext import table_stress


def new_table(capacity_bytes: int) -> Memtable:
    """Returns an empty, writable table."""
    with open(memfd_create("table"), "rb") as file:
        return Memtable(file.fileno(), capacity_bytes)


def write_oldest(store: LayeredStore) -> None:
    """Writes the oldest table to the base, and leaves it listed."""
    with store.base.begin_write() as txn:
        store.tables[-1].write_to(txn)
        txn.commit()


def flush(store: LayeredStore) -> None:
    """Moves all changes to the base."""
    while any(table.has_changes for table in store.tables):
        if len(store.tables) == 1:
            store.freeze()
        write_oldest(store)
        store.drop_flushed()


def read_while_writing(capacity_bytes: int) -> None:
    """Two threads check snapshots of a table while a third one fills it."""
    table = new_table(capacity_bytes)

    def read() -> bool:
        while not writer.done():
            if not table_stress.check(table, 50):
                return False
        return table_stress.check(table)

    with ThreadPoolExecutor(3) as threads:
        writer = threads.submit(table_stress.write, table, 2000)
        readers = [threads.submit(read) for _ in range(2)]
    assert writer.result() > 1000
    assert all(reader.result() for reader in readers)


if __name__ == "__main__":
    read_while_writing(8 << 20)

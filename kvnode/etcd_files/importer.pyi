from collections.abc import Iterable
from typing import BinaryIO

from kvnode._core.storage.store import Store
from kvnode._core.storage.store_txn import WriteTxn
from kvnode.etcd_files.history_filter import HistoryFilter
from kvnode.etcd_snapshot.bolt_reader import BoltReader

class ChangeWalk:
    def __init__(self, files: Iterable[object]) -> None: ...

class RecordWalk(ChangeWalk):
    def __init__(self, records: Iterable[object]) -> None: ...

class SideBucket:
    def __init__(self, file: BoltReader, tree: int, name_bytes: int) -> None: ...

class Importer:
    def __init__(self, store: Store, key_file: BinaryIO, history: HistoryFilter) -> None: ...
    def run(
        self, file: BoltReader, upto: int, changes: Iterable[object] = ()
    ) -> tuple[int, int]: ...
    def rebuild(self, records: Iterable[tuple[tuple[int, int], bool, bytes]]) -> None: ...
    def carry_time_over(self, txn: WriteTxn, revision: int, raised: int) -> None: ...

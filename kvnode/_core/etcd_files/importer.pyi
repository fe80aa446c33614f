from collections.abc import Callable

from kvnode._core.etcd_files.bolt_reader import BoltReader
from kvnode._core.storage.store import Store

class KeyTable: ...

class Importer:
    def __init__(self, store: Store, release: Callable[[], None]) -> None: ...
    def run(self, file: BoltReader, upto: int) -> tuple[int, int]: ...

from typing import BinaryIO

RUN_BYTES: int

class KeySorter:
    def __init__(self, file: BinaryIO, value_bytes: int) -> None: ...

class KeyTable(KeySorter): ...

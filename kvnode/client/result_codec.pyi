from typing import Any

KINDS: dict[str, int]

class ResultDecoder:
    def __init__(self, cls: type) -> None: ...
    def add(
        self,
        name: str,
        number: int,
        kind: int,
        detail: Any = None,
        many: bool = False,
        optional: bool = False,
    ) -> None: ...
    def decode(self, data: bytes) -> Any: ...
    def encode(self, result: Any) -> bytes: ...

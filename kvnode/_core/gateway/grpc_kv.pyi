from collections.abc import Callable
from typing import Any

METHODS: tuple[tuple[bytes, int, bool], ...]

class GrpcResponseWriter:
    def __init__(self, calls: Any) -> None: ...

class KvMethods:
    def __init__(
        self,
        writer: GrpcResponseWriter,
        proposer: Any,
        wake: Callable[[], object],
        *,
        held_bytes_max: int,
    ) -> None: ...

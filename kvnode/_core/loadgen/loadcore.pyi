from collections.abc import Sequence

class LoadError(Exception): ...

def bucket(us: int) -> int: ...
def key_text(seed: int, i: int) -> bytes: ...
def encode_put_batches(
    records: bytes | bytearray | memoryview, puts_per_batch: int
) -> list[bytes]: ...

class Load:
    answered: int
    messages_sent: int
    short: int
    events: int
    seconds: float
    codes: list[int]
    buckets: list[int]
    def __init__(
        self,
        fds: Sequence[int],
        in_flight: int,
        *,
        reads: bool,
        packed: bool,
        key_space: int,
        seed: int,
        draw_seed: int,
        value_bytes: int = 256,
        pack_max: int = 0,
        watching: Sequence[int] = (),
    ) -> None: ...
    def run(
        self, seconds: float, requests_max: int = 0, rate: float = 0.0, events: int = 0
    ) -> None: ...

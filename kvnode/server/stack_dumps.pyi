from collections.abc import Sequence

DUMP_BYTES_MAX: int

def install(
    sender: int, receiver: int, reporter: Sequence[str], request_time: memoryview[float]
) -> None: ...
def set_title(title: str) -> None: ...

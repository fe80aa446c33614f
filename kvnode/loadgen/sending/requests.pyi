from typing import Any

from kvnode.loadgen.sending.key_set import KeySet

KINDS: tuple[str, ...]
LEASE_SECONDS: int

def overhead_bytes(keys: KeySet) -> int: ...

class RequestTemplate:
    def __init__(self, number: int, operation: Any, keys: KeySet) -> None: ...

class LoadRequest: ...

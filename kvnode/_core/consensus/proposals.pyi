import builtins
from collections.abc import Callable
from typing import TypeAlias

from kvnode._core.net.process_links import Peer

Proposal: TypeAlias = tuple[Peer | None, bytes]

REMOTE: Peer

class Proposals:
    waiting: list[Proposal]
    bytes: int
    def add(self, peer: Peer | None, batch: builtins.bytes) -> None: ...
    def add_forwarded(self, batch: builtins.bytes) -> None: ...
    def keep(self, wanted: Callable[[Peer | None, builtins.bytes], bool]) -> list[Proposal]: ...
    def on_gone(self, peer: Peer) -> None: ...

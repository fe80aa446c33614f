from kvnode._core.loadgen.key_set import KeySet
from kvnode._core.loadgen.tally import Tally

class WatchStream:
    def __init__(
        self, number: int, keys: KeySet, count: int, prev_kv: bool, revision: int, tally: Tally
    ) -> None: ...

from typing import Final

import numpy as np

SAMPLE: np.dtype
WRONG: str
TIMED_OUT: str
NOT_SENT: str
IN_CONFLICT: str
UNANSWERED: tuple[str, ...]

class Tally:
    start_ns: Final[int]
    def take(self) -> tuple[np.ndarray, dict[tuple[int, str], int]]: ...

from typing import Final

import numpy as np

SAMPLE: np.dtype
WRONG: str
UNANSWERED: tuple[str, ...]

class Tally:
    start_ns: Final[int]
    def take(self) -> tuple[np.ndarray, dict[tuple[int, str], int]]: ...

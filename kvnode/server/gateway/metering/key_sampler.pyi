from typing import final

@final
class KeySampler:
    def start_period(self) -> list[tuple[bytes, bool, float, int, int, int]]: ...

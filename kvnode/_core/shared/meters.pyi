from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import final

SUPERVISOR: int
APPLIER: int
CONSENSUS: int
RELAY: int
GATEWAY: int
NO_PEER: int
TABLE: list[Metric]

class Metric:
    def __init__(self, kind: str, name: str, help: str) -> None: ...
    @property
    def kind(self) -> str: ...
    @property
    def name(self) -> str: ...
    @property
    def help(self) -> str: ...

class Meter(Metric):
    def __init__(
        self,
        kind: str,
        name: str,
        help: str,
        width: int,
        labels: Iterable[Mapping[str, str]],
        peer_label: str,
        unit: float,
        series_count: int,
    ) -> None: ...
    @property
    def labels(self) -> tuple[Mapping[str, str], ...]: ...
    @property
    def peer_label(self) -> str: ...
    @property
    def unit(self) -> float: ...
    def series(self, **labels: str) -> int: ...

@final
class Counter(Meter):
    def __init__(
        self,
        name: str,
        help: str,
        *,
        labels: Iterable[Mapping[str, str]] = (),
        peer_label: str = "",
        unit: float = 1,
        kind: str = "counter",
        series_count: int = 1,
    ) -> None: ...
    def add(self, n: int = 1, series: int = 0) -> None: ...

@final
class Gauge(Meter):
    def __init__(
        self,
        name: str,
        help: str,
        *,
        labels: Iterable[Mapping[str, str]] = (),
        peer_label: str = "",
        unit: float = 1,
    ) -> None: ...
    def set(self, value: int, series: int = 0) -> None: ...

@final
class Histogram(Meter):
    def __init__(
        self,
        name: str,
        help: str,
        bounds: Sequence[float],
        *,
        labels: Iterable[Mapping[str, str]] = (),
        peer_label: str = "",
        unit: float = 1e9,
        series_count: int = 1,
    ) -> None: ...
    @property
    def bounds(self) -> list[float]: ...
    def observe(self, value: int, times: int = 1, series: int = 0) -> None: ...

def peer_series(member: int) -> int: ...
def set_peers(members: Collection[int]) -> None: ...
def create(path: str, gateways: int) -> None: ...
def attach(path: str, number: int) -> None: ...

class Region:
    def __init__(self, path: str, number: int) -> None: ...
    @property
    def process_id(self) -> int: ...
    def peers(self) -> dict[int, int]: ...
    def read(self, meter: Meter, series: int = 0) -> list[int]: ...
    def read_used(self, meter: Meter) -> dict[int, list[int]]: ...

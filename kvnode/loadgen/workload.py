"""Reads and checks workload files. docs/reference/load-generator.md describes their fields.

A workload has sets of keys, operations on them, and watchers. To preload keys is to write them
before the measurement. `nodes` is a scale, such as the size of a Kubernetes cluster: with 500
nodes, "0.1 per node" is 50.

After reading, durations are in seconds, sizes in bytes, and rates per second.
"""

import re
from collections.abc import Callable, Collection, Mapping
from math import ceil
from pathlib import Path
from typing import Annotated, Any

import msgspec
import yaml
from msgspec import Meta, Struct

from kvnode.base.errors import ConfigError
from kvnode.base.limits import MIB
from kvnode.base.text.durations import parse_duration
from kvnode.config.option_parsers import parse_size
from kvnode.loadgen.sending.requests import KINDS

BUILT_IN = {path.stem: path for path in sorted(Path(__file__).parent.glob("workloads/*.yaml"))}
# The names of the watchers' events and progress requests among the operations of a result.
WATCH = "watch"
PROGRESS = "progress"
DISTRIBUTIONS = ("uniform", "zipfian", "sequential", "latest", "new")
REQUEST_BYTES_MAX = 32 * MIB

Count = Annotated[int, Meta(ge=0, le=1 << 60)]
Positive = Annotated[int, Meta(ge=1, le=1_000_000)]
Amount = Annotated[float, Meta(ge=0, le=1e8)]
# Not a tuple: msgspec crashes on the union of a bounded int and a tuple of fixed length.
CountOrRange = Count | Annotated[list[Count], Meta(min_length=2, max_length=2)]


def _bounds(span: CountOrRange) -> tuple[int, int]:
    return (span, span) if isinstance(span, int) else (min(span), max(span))


class KeyShape(Struct, forbid_unknown_fields=True):
    """A set of keys with a common prefix."""

    count: Annotated[int, Meta(ge=1, le=1_000_000_000)] = 10_000
    key_size: Annotated[int, Meta(ge=0, le=4096)] = 0
    value_size: CountOrRange = 256
    preload: bool | None = None
    """`build_workload` replaces None with whether the load needs the keys."""
    leases: Count = 0

    @property
    def value_sizes(self) -> tuple[int, int]:
        """The smallest and the largest size of a value."""
        return _bounds(self.value_size)


class WorkloadOperation(Struct, forbid_unknown_fields=True, omit_defaults=True):
    """One kind of request. It belongs to the mix unless it has a `rate` or `every`."""

    kind: str
    keys: str = ""
    weight: Annotated[float, Meta(gt=0, le=1e8)] = 1
    rate: Amount = 0
    every: Amount = 0
    clients: Positive | None = None
    distribution: str = "uniform"
    among: Count = 0
    txn_ops: Positive = 1
    limit: CountOrRange = 0
    serializable: bool = False
    keys_only: bool = False
    physical: bool = True

    @property
    def own_rate(self) -> float:
        """Requests per second, or 0 for an operation of the mix."""
        return 1 / self.every if self.every else self.rate

    @property
    def limits(self) -> tuple[int, int]:
        """The smallest and the largest limit."""
        return _bounds(self.limit)


class Watchers(Struct, forbid_unknown_fields=True):
    """Streams whose watches each see every change to a set of keys."""

    keys: str = ""
    streams: Positive = 1
    per_stream: Positive = 1
    prev_kv: bool = False
    progress_notify: bool = False
    progress_every: Amount = 0


class Workload(Struct, forbid_unknown_fields=True, kw_only=True):
    """A measurement's load. A `rate`, `duration`, `total` or `max_written` of 0 sets no limit."""

    name: str = ""
    seed: Count = 1
    nodes: Count = 0
    clients: Positive = 100
    conns: Positive = 4
    rate: Amount = 0
    duration: Amount = 10
    warm_up: Amount = 1
    total: Count = 0
    max_written: Count = 0
    keys: Annotated[dict[str, KeyShape], Meta(min_length=1)]
    operations: Annotated[dict[str, WorkloadOperation], Meta(min_length=1)]
    watchers: list[Watchers] = msgspec.field(default_factory=list)

    @property
    def all_conns(self) -> int:
        """Watches have their own connections, so that responses don't wait behind events."""
        return self.conns + min(sum(group.streams for group in self.watchers), self.conns)

    def clients_of(self, names: Collection[str]) -> int:
        """Returns how many requests of these operations may be in flight. The mix counts once."""
        operations = [operation for name, operation in self.operations.items() if name in names]
        own = [operation.clients or self.clients for operation in operations if operation.own_rate]
        return sum(own) + (self.clients if len(own) < len(operations) else 0)

    @property
    def set_rates(self) -> dict[str, float]:
        """The rate of each operation but compactions. It is empty if the mix has no rate."""
        sent = {name: each for name, each in self.operations.items() if each.kind != "compact"}
        weights = sum(each.weight for each in sent.values() if not each.own_rate)
        rates = {
            name: each.own_rate or self.rate * each.weight / weights for name, each in sent.items()
        }
        return rates if all(rates.values()) else {}

    @property
    def names(self) -> list[str]:
        """The names of everything that is measured, in the order of their numbers."""
        names = list(self.operations)
        if self.watchers:
            names.append(WATCH)
        if any(group.progress_every for group in self.watchers):
            names.append(PROGRESS)
        return names

    @property
    def names_in_totals(self) -> list[str]:
        """Those of `names` that the totals include. Watches and compactions are left out."""
        return [name for name, operation in self.operations.items() if operation.kind != "compact"]


READS = ("range", "list", "count", "read-modify-write")
_NEED_KEYS = (*READS, "delete", "compact")
_KINDS_WITH = {
    "txn_ops": ("batch", "swap"),
    "limit": ("range", "list"),
    "serializable": READS,
    "keys_only": READS,
    "physical": ("compact",),
}
"""The fields of an operation that only some kinds have."""

_PARSERS: dict[str, Callable[[Any], float]] = {
    **dict.fromkeys(("duration", "warm_up", "every", "progress_every"), parse_duration),
    **dict.fromkeys(("key_size", "value_size", "max_written"), parse_size),
}


class _Loader(yaml.SafeLoader):
    """Refuses a name that appears twice in a mapping. PyYAML would drop the first silently."""

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        node = super().compose_mapping_node(anchor)
        names = []
        for key, _ in node.value:
            if key.value in names:
                raise ValueError(f"`{key.value}` appears twice (line {key.start_mark.line + 1})")
            names.append(key.value)
        return node


def read_workload(source: str, **changes: Any) -> Workload:
    """Reads a built-in workload by its name, or a YAML file by its path.

    changes: new values for fields. Each is set in every part of the workload that has the field.
        `compact_interval` adds a compaction, and `count_only` turns ranges into counts.
    Errors: ConfigError, with one sentence that names the file and the mistake.
    """
    path = BUILT_IN.get(source, Path(source))
    try:
        with path.open("rb") as file:
            document = yaml.load(file, _Loader)
        if not isinstance(document, dict):
            raise ValueError("it must be a mapping with `keys` and `operations`")
        return build_workload({"name": path.stem} | document, **changes)
    except FileNotFoundError:
        raise ConfigError(
            f"{source} is neither a file nor a built-in workload ({', '.join(BUILT_IN)})"
        ) from None
    except (OSError, ValueError, RecursionError, yaml.YAMLError) as error:
        raise ConfigError(f"workload {source}: {' '.join(str(error).split())}") from None


def build_workload(document: Mapping[str, Any], **changes: Any) -> Workload:
    """Like `read_workload`, for the content of a file. Errors: ValueError."""
    if "nodes" in changes and "nodes" not in document:
        raise ValueError("it has no `nodes` to change")
    if "total" in changes and "total" not in document:
        changes = {"duration": 0, "warm_up": 0} | changes
    defaults = {"duration": 0, "warm_up": 0} if document.get("total") else {}
    nodes = changes.get("nodes", document.get("nodes"))
    workload = _convert(_resolve("", {**defaults, **document}, nodes))
    for field, value in changes.items():
        _change(workload, field, _resolve(field, value, nodes))
    workload = _convert(msgspec.to_builtins(workload))
    _fill_in_key_set(workload)
    _fill_in_preload(workload)
    _check(workload)
    return workload


def _resolve(field: str, value: Any, nodes: Any) -> Any:
    """Turns texts such as "10s", "5KiB" and "2 per node" into numbers."""
    if isinstance(value, dict):
        return {name: _resolve(name, item, nodes) for name, item in value.items()}
    if isinstance(value, list):
        return [_resolve(field, item, nodes) for item in value]
    if not isinstance(value, str):
        return value
    if per_node := re.fullmatch(r"(\d++\.?\d*) per node", value):
        if not isinstance(nodes, int) or nodes < 1:
            raise ValueError(f"`{value}` needs a number of `nodes`")
        amount = round(float(per_node[1]) * nodes, 9)
        return amount if field == "rate" else ceil(amount)
    try:
        return _PARSERS.get(field, str)(value)
    except ValueError as error:
        raise ValueError(f"`{field}` {error}") from None


def _convert(document: dict[str, Any]) -> Workload:
    # msgspec's errors leave out the keys of a mapping, so check its entries one by one first.
    place = ""
    try:
        for section, kind in (("keys", KeyShape), ("operations", WorkloadOperation)):
            if isinstance(document.get(section), dict):
                for name, entry in document[section].items():
                    place = f"{section}.{name}: "
                    msgspec.convert(entry, kind)
        place = ""
        return msgspec.convert(document, Workload)
    except msgspec.ValidationError as error:
        raise ValueError(place + str(error).replace(" - at `$.", " at `")) from None


def _change(workload: Workload, field: str, value: Any) -> None:
    operations = list(workload.operations.values())
    first_keys = next(iter(workload.keys))
    parts: list[Any]
    if field == "compact_interval":
        physical = all(operation.physical for operation in operations)
        workload.operations["compact"] = WorkloadOperation(
            "compact", first_keys, every=value, physical=physical
        )
        return
    if field == "count_only":
        parts = [operation for operation in operations if operation.kind == "range"]
        field = "kind"
        value = "count"
    elif field in Workload.__struct_fields__:
        parts = [workload]
    elif field in KeyShape.__struct_fields__:
        parts = list(workload.keys.values())
    elif field in Watchers.__struct_fields__:
        workload.watchers = workload.watchers or [Watchers(first_keys)]
        parts = workload.watchers
    elif field in WorkloadOperation.__struct_fields__:
        parts = [
            operation for operation in operations if operation.kind in _KINDS_WITH.get(field, KINDS)
        ]
    else:
        raise ValueError(f"`{field}` is not a field of a workload")
    if not parts:
        raise ValueError(f"none of its operations can have `{field}: {value}`")
    for part in parts:
        setattr(part, field, value)


def _users_of_keys(workload: Workload) -> list[WorkloadOperation | Watchers]:
    return [*workload.operations.values(), *workload.watchers]


def _fill_in_key_set(workload: Workload) -> None:
    """A workload with only one set of keys need not name it."""
    if len(workload.keys) == 1:
        (name,) = workload.keys
        for part in _users_of_keys(workload):
            part.keys = part.keys or name


def _fill_in_preload(workload: Workload) -> None:
    """A put or a swap needs no existing key, unless a watch wants the previous value."""
    needed = {
        operation.keys for operation in workload.operations.values() if operation.kind in _NEED_KEYS
    }
    needed |= {group.keys for group in workload.watchers if group.prev_kv}
    for name, shape in workload.keys.items():
        if shape.preload is None:
            shape.preload = name in needed


def _check(workload: Workload) -> None:
    """Checks the rules that involve several fields."""
    names = list(workload.keys)
    for name in [*names, *workload.operations]:
        if not re.fullmatch(r"[\w-]+", name) or name in (WATCH, PROGRESS, "all"):
            raise ValueError(
                f"`{name}` can't be a name: use letters, digits and dashes, and "
                f"none of `{WATCH}`, `{PROGRESS}` and `all`"
            )
    for part in _users_of_keys(workload):
        if part.keys not in names:
            raise ValueError(f"`keys: {part.keys}` must name one of {', '.join(names)}")
    for name, operation in workload.operations.items():
        if problem := _problem(operation, workload.keys[operation.keys]):
            raise ValueError(f"operations.{name}: {problem}")
    for name, keys in workload.keys.items():
        if max(keys.value_sizes) > REQUEST_BYTES_MAX:
            raise ValueError(f"keys.{name}: `value_size` is above {REQUEST_BYTES_MAX // MIB} MiB")
    if all(operation.kind == "compact" for operation in workload.operations.values()):
        raise ValueError("it needs an operation besides `compact`")
    if workload.rate and all(operation.own_rate for operation in workload.operations.values()):
        raise ValueError("`rate` has no effect, because each operation has a rate of its own")
    if not workload.duration and not workload.total:
        raise ValueError("it would never end: give it a `duration` or a `total`")


def _problem(operation: WorkloadOperation, keys: KeyShape) -> str:
    for field, choices in (("kind", KINDS), ("distribution", DISTRIBUTIONS)):
        value = getattr(operation, field)
        if value not in choices:
            return f"`{field}: {value}` must be one of {', '.join(choices)}"
    for field in msgspec.to_builtins(operation):
        if operation.kind not in _KINDS_WITH.get(field, KINDS):
            return f"`{field}` is only for the kinds {', '.join(_KINDS_WITH[field])}"
    given = [operation.weight != 1, bool(operation.rate), bool(operation.every)]
    if given.count(True) > 1:
        return "give only one of `weight`, `rate` and `every`"
    if operation.clients and not operation.own_rate:
        return "`clients` needs `rate` or `every`, because the mix shares the workload's clients"
    if operation.kind == "compact" and not operation.own_rate:
        return "a compaction needs `every`"
    if operation.kind == "keep-alive" and not keys.leases:
        return f"keys.{operation.keys} has no `leases` to keep alive"
    if operation.txn_ops * (keys.key_size + max(keys.value_sizes)) > REQUEST_BYTES_MAX:
        return f"a request would be larger than {REQUEST_BYTES_MAX // MIB} MiB"
    return ""

"""Selects what the benchmarks page shows of the wide comparison.

Its table has the median of each interface, and then the rows in which kvnode needs more CPU time
than its peer. Those that share a cause share a line, which names the worst of them.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence

from bench.harness.rows import Row, spread
from bench.wide.figures import CPU, GROUPS

_NATIVE_PORT = "each message also passes through a Unix socket and libzmq's thread"
CAUSES = {
    r"^Short command": "the start of Python",
    r"snapshot restore": "two starts of Python, a WAL segment of zeros, and a first scrub",
    r"^Command": "the start of Python, and a Python object for each key",
    r"^Client": "the client builds an object for each key",
    r"^HTTP": "HTTP/1.1 and the page run in Python, and a probe reads the member's status",
    r"lock|campaign|proclaim|leader of": "the service runs in Python, and makes local calls",
    r"TTL with many keys": "the gateway asks the consensus process, and verifies each key's record",
    r"^ZeroMQ: (keep-alive.*|TTL.*), \d+ clients": _NATIVE_PORT,
    r"keep-alive|TTL|of leases": (
        "the gateway asks the consensus process; in a cluster, a quorum also confirms the leader"
    ),
    r"^(JSON|WebSocket): new watch": (
        "accepting a connection runs in Python, and OpenSSL's handshake is slower"
    ),
    r"large put": "three processes copy the value, and the memtable and its flush touch new pages",
    r": hash, ": "Hash also verifies each record's checksum",
    r"defragmentation": "a new process copies the database, while clients are served",
    r"(put|txn|swap|delete|revoke|purge|a watch|compaction|learner|a role|a user| on| off), 1 ": (
        "a single write passes through three processes"
    ),
    r"status|alarms|members|downgrade|transfer to": "the handler runs in Python",
    r"^(JSON|WebSocket)": "HTTP/1.1 and the conversion of JSON",
    r"^ZeroMQ": _NATIVE_PORT,
    r"": "other causes",
}
"""Why a row is behind. The first pattern that matches its name counts."""
HEAD = ["CPU time, kvnode / peer", "rows", "one member", "three secure members", "cause", "run"]


def page_table(rows: Iterable[Row], runs: Sequence[str]) -> tuple[list[str], list[list[str]]]:
    """Returns the head and the lines. `runs` are the page's conditions."""
    by_interface: dict[str, list[Row]] = defaultdict(list)
    by_cause: dict[str, list[Row]] = defaultdict(list)
    for row in rows:
        if row.group in GROUPS and row.name.endswith(CPU) and row.baseline:
            by_interface[row.name.partition(":")[0]].append(row)
            if row.ratio > 1:
                by_cause[_cause(row.name)].append(row)

    def line(label: str, own: list[Row], cells: Iterable[str], cause: str) -> list[str]:
        numbers = sorted({runs.index(row.conditions) + 1 for row in own})
        count = len({row.name for row in own})
        return [label, str(count), *cells, cause, ", ".join(map(str, numbers))]

    lines = [
        line(f"{interface}: median [range]", own, map(_spread, _by_group(own)), "")
        for interface, own in by_interface.items()
    ]
    for cause, own in sorted(by_cause.items(), key=lambda item: -_worst(item[1]).ratio):
        cells = (_with_name(_worst(part)) if part else "-" for part in _by_group(own))
        lines.append(line("**Behind**, at worst", own, cells, cause))
    return HEAD, lines


def _cause(name: str) -> str:
    return next(cause for pattern, cause in CAUSES.items() if re.search(pattern, name))


def _by_group(rows: list[Row]) -> list[list[Row]]:
    return [[row for row in rows if row.group == group] for group in GROUPS]


def _worst(rows: list[Row]) -> Row:
    return max(rows, key=lambda row: row.ratio)


def _with_name(row: Row) -> str:
    return f"{row.ratio:.2f} ({row.name.removesuffix(CPU)})"


def _spread(rows: list[Row]) -> str:
    return spread([round(row.ratio, 2) for row in rows])

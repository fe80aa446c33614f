"""Samples the resource usage of each process and directory, and checks that it levels off.

The run is divided into quarters, and the first is for warming up. A level fails if its median in
the last quarter is clearly above that in the second.
"""

import os
import statistics
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from tests.soak.evidence import Evidence, Line
from tests.soak.users import User

ALLOWED = {
    "private KiB": (1.05, 1024),
    "shared KiB": (1.25, 2048),
    "descriptors": (1, 6),
    "threads": (1, 2),
    "mappings": (1, 20),
    "files": (1, 4),
    "file KiB": (1.25, 2048),
}
"""The factor and the amount by which each level may rise."""
NOT_JUDGED = ("archive", "kube-apiserver")  # one keeps all history, and the other isn't ours
KILLED_OFTEN = ("n1 ", "n2 ")
"""The processes of these members live for about a minute. Their levels show how far they have
warmed up, so each is compared with the most that their role took in the first half."""
JUDGED_SECONDS_MIN = 1200  # tokens pile up for the first 300 s


def of_process(pid: int) -> dict[str, int]:
    """Errors: OSError or KeyError if the process has exited."""
    proc = Path(f"/proc/{pid}")
    status = {
        name: int(rest[0])
        for name, *rest in map(str.split, (proc / "status").read_text().splitlines())
        if name.startswith(("Rss", "Thr"))
    }
    return {
        "private KiB": status["RssAnon:"],
        "shared KiB": status["RssShmem:"],
        "descriptors": len(os.listdir(proc / "fd")),
        "threads": status["Threads:"],
        "mappings": (proc / "maps").read_bytes().count(b"\n"),
    }


def of_folder(folder: Path) -> dict[str, int]:
    """Errors: OSError if a file has just been removed."""
    blocks = [
        os.lstat(f"{path}/{name}").st_blocks for path, _, names in os.walk(folder) for name in names
    ]
    return {"files": len(blocks), "file KiB": sum(blocks) // 2}


class Sampler(User):
    """Records the levels of `folders`, and of the processes that `pids` returns by name."""

    pause_seconds = 10.0

    def __init__(
        self, evidence: Evidence, pids: Callable[[], Mapping[str, int]], folders: Sequence[Path]
    ) -> None:
        super().__init__("sampler", evidence)
        self.pids, self.folders = pids, folders

    def step(self) -> bool:
        for name, measure, what in (
            *((name, of_process, pid) for name, pid in self.pids().items()),
            *((folder.name, of_folder, folder) for folder in self.folders),
        ):
            with suppress(OSError, KeyError):
                self.evidence.add(
                    "levels",
                    {"seconds": self.evidence.seconds(), "name": name, "levels": measure(what)},
                )
        return True


def judge(samples: Sequence[Line]) -> tuple[list[str], list[str]]:
    """Returns the lines of a table, and the levels that keep rising."""
    seconds = max((sample["seconds"] for sample in samples), default=0)
    quarters = defaultdict(lambda: defaultdict(lambda: ([], [], [], [])))
    for sample in samples:
        quarter = min(3, int(4 * sample["seconds"] / seconds))
        for kind, level in sample["levels"].items():
            quarters[sample["name"]][kind][quarter].append(level)
    is_judged = seconds >= JUDGED_SECONDS_MIN
    table = ["medians of the four quarters" + ("" if is_judged else " (too short to be judged)")]
    rising, heading = [], None
    for name, kinds in sorted(quarters.items(), key=lambda item: ([*item[1]], item[0])):
        if heading != (heading := [*kinds]):
            table.append(" " * 15 + "".join(f"{kind:>{width(kind)}}" for kind in kinds))
        table.append(f"{name:15}")
        for kind, parts in kinds.items():
            medians = [statistics.median_low(part or [0]) for part in parts]
            table[-1] += f"{' '.join(map(str, medians)):>{width(kind)}}"
            factor, amount = ALLOWED[kind]
            warm = medians[1]
            if name.startswith(KILLED_OFTEN):
                warm = peak(samples, kind, role=name.split()[1], until=seconds / 2)
            if is_judged and name not in NOT_JUDGED and medians[3] > warm * factor + amount:
                rising.append(f"{name} does not level off: {kind} {medians}")
    return table, rising


def peak(samples: Sequence[Line], kind: str, role: str, until: float) -> int:
    """Returns the highest level that a role had on any member, up to a time."""
    return max(
        sample["levels"][kind]
        for sample in samples
        if sample["name"].endswith(role) and sample["seconds"] <= until
    )


def width(kind: str) -> int:
    return 30 if kind.endswith("KiB") else 20

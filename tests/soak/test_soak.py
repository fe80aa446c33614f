"""Runs a short soak, and shows that each of its checks can fail."""

import copy
import os
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.soak import resource_usage
from tests.soak.checks import violations
from tests.soak.evidence import Evidence, Forged, Line, Log
from tests.soak.kubernetes import PREFIXES
from tests.soak.run import run
from tests.soak.users import GENERATION
from tests.support.checkers.linear import NOT, OPEN
from tests.support.servers.programs import program

MAPS, EVENTS = PREFIXES.values()
FORGERIES: list[tuple[str, Callable[[Forged], object]]] = [
    ("order: got revision", lambda run: run.drop("journal", "r/")),
    ("order: {", lambda run: run.repeat("journal", "r/")),
    ("writes: lost", lambda run: run.answer("put", user="grpc").update(value="other")),
    ("writes: lost", lambda run: run.answer("put", user="native").update(revision=2)),
    ("writes: lost", lambda run: run.answer("put", MAPS).update(revision=2)),
    ("writes: lost", lambda run: run.answer("put", GENERATION).update(revision=1)),
    (
        "writes: lost",
        lambda run: run.answer("put", MAPS).update(
            op="delete", key=f"{MAPS}kept", value="", revision=0, deleted=1
        ),
    ),
    ("writes: written twice", lambda run: run.answer("put").update(result=NOT)),
    ("late_writes", lambda run: run.answer("put").update(result=OPEN, failed=0)),
    ("reads: stale", lambda run: run.answer("get", serializable=False).update(revision=2)),
    ("reads: {", lambda run: run.answer("get").update(found={"value": "other"})),
    ("reads: {", lambda run: run.answer("cas", succeeded=True).update(expect=1)),
    ("reads: wrong list", lambda run: run.answer("get", "/registry/")["listed"].update(more=2)),
    ("expiry", lambda run: run.answer("put", EVENTS).update(call=1 << 62)),
    ("watches: got", lambda run: run.repeat("watched", MAPS, type="MODIFIED")),
    ("watches: never got", lambda run: run.kinds.update(watched=[])),
    ("pipeline: revision", lambda run: run.drop("journal", "/app/conf/")),
    ("pipeline: the file is not a whole", lambda run: run.kinds["rendered"][0].update(text="1\n")),
    ("pipeline: the file is not a whole", lambda run: run.kinds["rendered"].reverse()),
    ("pipeline: the file is not current", lambda run: run.drop("rendered")),
    ("states: archive", lambda run: run.find("states", source="archive")["keys"].popitem()),
    ("states: n1", lambda run: run.find("states", source="n1")["keys"][GENERATION].update(crc=0)),
    ("states: the keys", lambda run: run.drop("states", source="n2")),
]


@pytest.mark.slow(seconds=190)
def test_a_short_soak_passes_and_forged_evidence_does_not(tmp_path: Path) -> None:
    program("kube-apiserver")
    evidence = run(tmp_path, seconds=100, seed=0)
    assert violations(evidence) == []
    real = Forged(evidence)
    for expected, forge in FORGERIES:
        forge(forged := copy.deepcopy(real))
        assert any(text.startswith(expected) for text in violations(forged)), expected


def samples(name: str, level: Callable[[int], int]) -> list[Line]:
    return [
        {"seconds": second, "name": name, "levels": {"private KiB": level(second)}}
        for second in range(0, 3600, 10)
    ]


def rising(lines: list[Line]) -> list[str]:
    return resource_usage.judge(lines)[1]


def one_step(second: int) -> int:
    return 30_000 if second < 2500 else 33_000


def test_a_leak_is_found_and_warming_up_is_not() -> None:
    def warming_up(second: int) -> int:
        return 30_000 + 20 * min(second, 900) + 20 * (second % 100)

    assert rising(samples("n0 applier", lambda second: 30_000 + 2 * second))
    assert rising(samples("n0 gateway-0", one_step))
    assert not rising(samples("n0 applier", warming_up))


def test_a_killed_member_may_warm_up_as_far_as_the_others() -> None:
    killed = samples("n2 applier", one_step)
    assert not rising(killed + samples("n0 applier", lambda _: 33_000))
    assert rising(killed + samples("n0 applier", lambda _: 30_000))
    assert rising(killed + samples("n0 relay", lambda _: 33_000))


def test_levels_count_descriptors_and_files(tmp_path: Path) -> None:
    with ExitStack() as stack:
        for number in range(200):
            stack.enter_context(open(tmp_path / str(number), "wb", 0)).write(os.urandom(4096))
        assert resource_usage.of_process(os.getpid())["descriptors"] > 200
    found = resource_usage.of_folder(tmp_path)
    assert found["files"] == 200 and found["file KiB"] >= 800


@pytest.mark.parametrize(
    ("line", "count"),
    [
        ("Traceback (most recent call last):", 1),
        ('{"msg": "this member goes into quarantine: its hash is wrong"}', 1),
        ('{"msg": "a process died, starting it again", "status": -11}', 1),
        ('{"msg": "a process died, starting it again", "status": -9}', 0),
    ],
)
def test_a_crash_in_a_log_is_a_violation(tmp_path: Path, line: str, count: int) -> None:
    evidence = Evidence(tmp_path)
    Log(evidence, "n0").append(line)
    assert len(evidence.read("violations")) == count

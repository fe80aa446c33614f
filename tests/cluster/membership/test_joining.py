"""Tests a new member that needs a snapshot to catch up.

The transfer must survive faults, and the member must then be promoted automatically.
"""

from pathlib import Path

import pytest

from tests.cluster.membership.joining import (
    joining,
    learner,
    next_chunk,
    throttled_cluster,
)
from tests.support.servers.catch_up import durable, generation, received, resume_offset
from tests.support.servers.membership import voter
from tests.support.waiting import wait_until


@pytest.mark.slow
def test_learner_is_killed_during_a_snapshot_transfer(tmp_path: Path) -> None:
    """Kills the learner, then some of its processes, and then the sending leader."""
    made = throttled_cluster(tmp_path)
    with joining(made) as (late, ident):
        wait_until(lambda: durable(late) > 0)
        late.kill()
        assert learner(made.leader(), ident)
        had = received(late)
        late.begin()
        wait_until(lambda: resume_offset(late) > 0)
        print(f"\n{had} bytes received, resumed at {resume_offset(late)}")
        for role in ("consensus", "applier"):
            wait_until(next_chunk(late))
            late.kill_process(role)
        wait_until(next_chunk(late))
        assert learner(made.leader(), ident) and generation(late) == 1
        leader = made.leader()
        leader.kill()
        wait_until(lambda: voter(made.leader(), ident))
        leader.start()

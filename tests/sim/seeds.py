"""Runs many seeds. This is separate from `__main__` so that worker processes can import it."""

import multiprocessing
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

from tests.sim.simulation import Report, Simulation
from tests.sim.world import SECOND, SafetyError


def aim(seconds: int, *kinds: str, **options: object) -> dict[str, Any]:
    """Returns the options of a short run of three members, with only these kinds of faults."""
    return {"initial_members": 3, "faulty_us": seconds * SECOND, "only": kinds, **options}


def run_seed(seed: int, planned: bool) -> Report | str:
    """Returns the seed's report, or the message of the check that failed."""
    try:
        return Simulation(seed, planned=planned).run()
    except SafetyError as error:
        return str(error)
    except Exception as error:
        error.add_note(f"`make sim SEED={seed}{' ARGS=--planned' * planned}` repeats this")
        raise


def run_many(
    seeds: range, seconds: float, jobs: int, planned: bool = False
) -> Iterator[Report | str]:
    """Yields the result of each seed, in order, until the time is up."""
    end = time.monotonic() + seconds
    run = partial(run_seed, planned=planned)
    if jobs <= 1:
        for seed in seeds:
            yield run(seed)
            if time.monotonic() > end:
                return
        return
    block = 2 * jobs
    with multiprocessing.get_context("spawn").Pool(jobs) as pool:
        for at in range(0, len(seeds), block):
            yield from pool.imap(run, seeds[at : at + block])
            if time.monotonic() > end:
                return

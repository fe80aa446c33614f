"""Checks that the simulator sends the inputs that `effects` claims."""

import pytest

from tests.sim.effects import Effect
from tests.sim.seeds import aim
from tests.sim.simulation import Simulation

SEEDS = range(60)
AIMED_SEEDS = range(10)
KINDS = {kind.__name__: effect for kind, _, effect in Simulation(0).faults.kinds()}


@pytest.mark.slow(seconds=120)
def test_ordinary_seeds_have_every_effect() -> None:
    missing = set(Effect)
    for seed in SEEDS:
        missing -= Simulation(seed).run().effects.keys()
        if not missing:
            return
    pytest.fail(f"never occurred: {sorted(effect.value for effect in missing)}")


@pytest.mark.slow(seconds=5)
@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_fault_has_its_effect_without_the_others(kind: str) -> None:
    reports = (Simulation(seed, **aim(15, kind)).run() for seed in AIMED_SEEDS)
    assert any(report.effects[KINDS[kind]] for report in reports)

"""Simulates a cluster in one process, with the real consensus, applier and state machine.

Read the modules in this order: world (time and network), member (one node), clients, checks,
simulation, faults, effects, bugs. `python -m tests.sim --seed 7` replays a seed exactly.
"""

"""The faults, and how scenarios are drawn from a seed.

A fault is a function that starts it. The trial ends it: it heals the links, and resumes or starts
the victim.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from random import Random
from typing import NamedTuple

from bench.harness.network import DISTANCES, Network
from bench.harness.servers import send_signal
from tests.support.config import TIMINGS
from tests.support.servers.process import Server

ROLES = ("leader", "follower")
DEFAULT_TIMERS = "kubeadm"
INSTALLERS_TIMERS = ("k3s", "OpenShift")


class Scene(NamedTuple):
    """What a fault acts on. If the victim is a follower, the first of `others` is the leader."""

    network: Network
    victim: int
    others: list[int]
    victim_node: Server
    random: Random
    ends_at: float

    def set_victims_links(self, **fields: float) -> None:
        self.network.set_between([self.victim], self.others, **fields)

    def wait(self, seconds: float) -> bool:
        """Sleeps, but not past the fault's end. Returns whether the fault goes on."""
        time.sleep(max(0, min(seconds, self.ends_at - time.monotonic())))
        return time.monotonic() < self.ends_at


def loss(scene: Scene) -> None:
    scene.set_victims_links(loss=scene.random.uniform(0.01, 0.1))


def resets(scene: Scene) -> None:
    while scene.wait(scene.random.uniform(0.5, 4)):
        scene.set_victims_links(sends_resets=True, forgotten_before=time.monotonic())


def forgotten(scene: Scene) -> None:
    """A firewall forgets the victim's connections, and drops their packets. New ones work."""
    scene.set_victims_links(forgotten_before=time.monotonic())


def black_hole(scene: Scene) -> None:
    scene.set_victims_links(loss=1)


def mtu(scene: Scene) -> None:
    """Only the victim's full-sized packets vanish, as with a wrong MTU in a tunnel."""
    scene.set_victims_links(mtu=scene.random.randint(1280, 1480))


def one_way(scene: Scene) -> None:
    senders, receivers = scene.random.sample([[scene.victim], scene.others], 2)
    scene.network.set_one_way(senders, receivers, loss=1)


def partial(scene: Scene) -> None:
    """The victim is cut off from one member, but both reach the third."""
    scene.network.set_between([scene.victim], scene.others[:1], loss=1)


def flapping(scene: Scene) -> None:
    is_cut = False
    while scene.wait(scene.random.uniform(0.5, 3)):
        is_cut = not is_cut
        scene.set_victims_links(loss=is_cut)


def blackout(scene: Scene) -> None:
    scene.network.set_all(loss=1)


def frozen(scene: Scene) -> None:
    send_signal(scene.victim_node, signal.SIGSTOP)


def down(scene: Scene) -> None:
    scene.victim_node.kill()


def restart(scene: Scene) -> None:
    scene.victim_node.stop()
    scene.wait(scene.random.uniform(0, 3))
    scene.victim_node.begin()


def closed_port(scene: Scene) -> None:
    """The victim restarts behind a firewall that lets it dial, but drops the others' dials."""
    scene.network.set_one_way(scene.others, [scene.victim], blocks_dials=True)
    restart(scene)


class Fault(NamedTuple):
    """`roles` are those of the victim that make a difference."""

    start: Callable[[Scene], None]
    roles: tuple[str, ...] = ROLES
    listed_difference: str = ""
    """The words of docs/reference/etcd.md that excuse the victim while the fault lasts."""


FAULTS = {
    fault.start.__name__: fault
    for fault in (
        Fault(loss),
        Fault(resets),
        Fault(forgotten),
        Fault(black_hole),
        Fault(mtu),
        Fault(one_way),
        Fault(partial, ("follower",)),
        Fault(flapping),
        Fault(blackout, ("leader",)),
        Fault(frozen),
        Fault(down),
        Fault(restart),
        Fault(closed_port, ("follower",), listed_difference="can't be dialed"),
    )
}


class Scenario(NamedTuple):
    """What both products go through. `seed` decides the fault's strength and rhythm."""

    fault: str
    role: str
    timers: str
    distance: str
    seed: int

    def __str__(self) -> str:
        return f"`{self.fault}`, {self.role}, {self.timers}, {self.distance}"

    @property
    def flags(self) -> list[str]:
        heartbeat_ms, election_ms = TIMINGS[self.timers]
        return [f"--heartbeat-interval={heartbeat_ms}", f"--election-timeout={election_ms}"]

    @property
    def guarantee_seconds(self) -> float:
        """A failed write can't undo one that begins this much later.

        That is 15 s by default. It includes the request timeout, which has two election timeouts.
        """
        _, election_ms = TIMINGS[self.timers]
        return 13 + 2 * election_ms / 1000

    @property
    def fault_seconds(self) -> float:
        """It is so long that a write which waits for the fault's end breaks the guarantee."""
        return self.guarantee_seconds + 5


def draw_scenarios(seed: int) -> Iterator[Scenario]:
    """Yields each fault in each role with the default timers, and once with an installer's."""
    for name, fault in FAULTS.items():
        random = Random(f"{seed} {name}")
        settings = [(role, DEFAULT_TIMERS) for role in fault.roles]
        settings.append((random.choice(fault.roles), random.choice(INSTALLERS_TIMERS)))
        for role, timers in settings:
            distance = random.choice(list(DISTANCES))
            yield Scenario(name, role, timers, distance, random.getrandbits(31))

"""A user needs write access to all keys of a lease, although the applier visits each only once."""

import random
import time

from kvnode.base.codes import Code
from tests.oracle.requests import (
    Delete,
    LeaseGrant,
    LeaseRevoke,
    Publish,
    Put,
)
from tests.unit.core.auth.permissions import AL, machine_with_al, send


def test_verdicts_follow_the_attached_keys() -> None:
    machine, rng = machine_with_al(), random.Random(1)
    forbidden: set[int] = set()

    def grant(lease: int) -> None:
        keys = [b"a/%d/%d" % (lease, n) for n in range(70)]
        forbidden.discard(lease)
        if rng.random() < 0.5:
            keys.insert(rng.randrange(60, 71), b"z/%d" % lease)
            forbidden.add(lease)
        send(
            machine,
            LeaseRevoke(lease),
            LeaseGrant(lease, 60),
            Publish(tuple(Put(key, lease=lease) for key in keys)),
        )

    leases = range(1, 70)  # more than are remembered
    for lease in leases:
        grant(lease)
    for _ in range(1500):
        lease, step = rng.choice(leases), rng.random()
        if step < 0.05:
            grant(lease)
        elif step < 0.2:
            send(machine, Put(b"z/%d" % lease, lease=lease))
            forbidden.add(lease)
        elif step < 0.4:
            send(machine, Delete(b"z/%d" % lease))
            forbidden.discard(lease)
        code = send(machine, Put(b"a/%d/%d" % (lease, rng.randrange(80)), lease=lease), user=AL)
        assert code == (Code.PERMISSION_DENIED if lease in forbidden else Code.OK)


def test_a_put_does_not_visit_the_keys_of_its_lease_again() -> None:
    machine = machine_with_al()
    attached = Publish(tuple(Put(b"a%d" % n, lease=1) for n in range(20_000)))
    send(machine, LeaseGrant(1, 60), attached)
    seconds = []
    for count in (1, 200):
        started = time.thread_time()
        assert send(machine, *[Put(b"a", lease=1)] * count, user=AL) == Code.OK
        seconds.append(time.thread_time() - started)
    assert seconds[1] < 20 * seconds[0]

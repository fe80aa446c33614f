"""A user needs write access to all keys of a lease, although the applier visits each only once."""

from __future__ import annotations

import random
import time

from google.protobuf.message import Message

from kvnode._core.state.machine import Machine
from kvnode.base.codes import USER_NODE, Code, Kind
from kvnode.proto import rpc_pb2 as pb
from tests.ext.memory_store import MemStore
from tests.oracle.requests import (
    Delete,
    Group,
    LeaseGrant,
    LeaseRevoke,
    Publish,
    Put,
    Request,
    SessionOpen,
    UserChange,
    decode_results,
)
from tests.support.state_machine import encode_entry

AL = 1


def send(machine: Machine, *requests: Request, user: int = USER_NODE) -> int:
    """Returns the code of the last request."""
    index = machine.applied_index + 1
    group = Group(list(requests), int(index > 1), index, index, user=user)
    ((_, results),) = machine.apply(encode_entry(index, 1, [group]))
    return decode_results(results)[0].results[-1][0]


def machine_with_al() -> Machine:
    """The user al may write the keys from a to b."""
    def change(kind: Kind, message: Message) -> None:
        assert send(machine, UserChange(kind, message.SerializeToString())) == Code.OK

    machine = Machine(MemStore(), 1, 1)
    send(machine, SessionOpen(1, gateway=True))
    for name in ("al", "root"):
        change(Kind.USER_ADD, pb.AuthUserAddRequest(name=name, options={"no_password": True}))
        change(Kind.ROLE_ADD, pb.AuthRoleAddRequest(name=name))
        change(Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=name, role=name))
    change(Kind.ROLE_GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest(
        name="al", perm={"permType": "WRITE", "key": b"a", "range_end": b"b"}))
    change(Kind.AUTH_ENABLE, pb.AuthEnableRequest())
    return machine


def test_verdicts_follow_the_attached_keys() -> None:
    machine, rng = machine_with_al(), random.Random(1)
    forbidden: set[int] = set()

    def grant(lease: int) -> None:
        keys = [b"a/%d/%d" % (lease, n) for n in range(70)]
        forbidden.discard(lease)
        if rng.random() < 0.5:
            keys.insert(rng.randrange(60, 71), b"z/%d" % lease)
            forbidden.add(lease)
        send(machine, LeaseRevoke(lease), LeaseGrant(lease, 60),
             Publish(tuple(Put(key, lease=lease) for key in keys)))

    leases = range(1, 70)       # more than are remembered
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

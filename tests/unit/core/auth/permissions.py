"""A state machine with authentication enabled, and a user with limited permissions."""

from google.protobuf.message import Message

from kvnode._core.state.machine import Machine
from kvnode.base.codes import USER_NODE, Code, Kind
from kvnode.proto import rpc_pb2 as pb
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Group, Request, SessionOpen, UserChange, decode_results
from tests.support.in_memory.state_machine import encode_entry

AL = 1


def send(machine: Machine, *requests: Request, user: int = USER_NODE, format: int = 2) -> int:
    """Returns the code of the last request."""
    index = machine.applied_index + 1
    group = Group(list(requests), int(index > 1), index, index, user=user)
    ((_, results),) = machine.apply(encode_entry(index, 1, [group], format))
    return decode_results(results)[0].results[-1][0]


def machine_with_al(access: str = "WRITE") -> Machine:
    """The user al has `access` to the keys from a to b."""

    def change(kind: Kind, message: Message) -> None:
        assert send(machine, UserChange(kind, message.SerializeToString())) == Code.OK

    machine = Machine(MemStore(), 1, 1)
    send(machine, SessionOpen(1, gateway=True))
    for name in ("al", "root"):
        change(Kind.USER_ADD, pb.AuthUserAddRequest(name=name, options={"no_password": True}))
        change(Kind.ROLE_ADD, pb.AuthRoleAddRequest(name=name))
        change(Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=name, role=name))
    change(
        Kind.ROLE_GRANT_PERMISSION,
        pb.AuthRoleGrantPermissionRequest(
            name="al", perm={"permType": access, "key": b"a", "range_end": b"b"}
        ),
    )
    change(Kind.AUTH_ENABLE, pb.AuthEnableRequest())
    return machine

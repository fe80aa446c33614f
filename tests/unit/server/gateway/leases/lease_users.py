"""Two users who call the lease service of a gateway without consensus."""

import struct
from collections.abc import Callable

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared.work import QUEUE_SHARE, work_done
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.leases.lease_calls import LeaseCalls
from tests.ext.local_calls import LocalCalls
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Request, UserChange
from tests.support.in_memory.state_machine import run
from tests.unit.server.gateway.one_member import CLUSTER

LARGE, EMPTY, FORBIDDEN = 7, 8, 9  # leases
AL, BO, ROOT = 1, 2, 3


def work_of(turn: Callable[[], object]) -> int:
    before = work_done()
    turn()
    return work_done() - before


class Leases:
    """LeaseCalls with authentication on. AL and BO may read and write the keys under a/."""

    def __init__(self, store: MemStore) -> None:
        self.machine, self.reader = Machine(store, 1, CLUSTER), RangeReader(store)
        self.streams = LocalCalls()
        self.calls = LeaseCalls(self.streams, lambda: None, cluster=1, member=2)
        self.responses: list[tuple[int, int, int, bytes]] = []
        right = {"permType": "READWRITE", "key": b"a/", "range_end": b"a0"}
        for name in ("al", "bo", "root"):
            for kind, change in (
                (Kind.USER_ADD, pb.AuthUserAddRequest(name=name, options={"no_password": True})),
                (Kind.ROLE_ADD, pb.AuthRoleAddRequest(name=name)),
                (Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=name, role=name)),
                (
                    Kind.ROLE_GRANT_PERMISSION,
                    pb.AuthRoleGrantPermissionRequest(name=name, perm=right),
                ),
            ):
                self.write(UserChange(kind, change.SerializeToString()))
        self.write(UserChange(Kind.AUTH_ENABLE, b""))

    def write(self, request: Request) -> None:
        assert run(self.machine, request)[0] == Code.OK

    def send(self, kind: Kind, user: int, lease: int = 0) -> None:
        body = pb.LeaseTimeToLiveRequest(ID=lease, keys=True).SerializeToString()
        self.calls.submit(
            kind, body, lambda code, body: self.responses.append((user, lease, code, body)), user
        )

    def turn(self) -> None:
        """Also replies in place of consensus, and ends a wait for more keep-alives.

        Each lease has its id as its TTL.
        """
        self.reader.refresh()
        for kind, payload in self.calls.take_requests(self.reader, 1):
            values = {
                Kind.LEASE_KEEP_ALIVE: payload[8:],
                Kind.LEASE_TIME_TO_LIVE: payload[8:] * 2,
                Kind.LEASE_LEASES: struct.pack("<3Q", LARGE, EMPTY, FORBIDDEN),
            }
            self.calls.check()
            self.calls.on_response(payload[:8] + bytes(8) + values[Kind(kind)])
        if self.calls.is_gathering():
            self.calls.stop_gathering()
        self.calls.serve_replies(self.reader)
        self.calls.check()
        self.reader.close()

    def finish(self) -> list[tuple[int, int, int]]:
        while self.calls.wants_turn:
            assert work_of(self.turn) < 0.7 * QUEUE_SHARE
        assert self.calls.open_count == 0
        return [response[:3] for response in self.responses]

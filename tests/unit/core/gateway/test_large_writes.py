"""The responses to a client's writes leave room for its further requests."""

from __future__ import annotations

from kvnode._core.admission.memory_accounts import MemoryAccounts
from kvnode.base.limits import MIB
from kvnode.config.memory_plan import GatewayBudget
from kvnode.proto import rpc_pb2 as pb
from tests.support.clients.h2_client import Pair, message
from tests.unit.core.gateway.one_member import OneMember


def test_waiting_writes_do_not_push_their_client_over_its_limit() -> None:
    accounts = MemoryAccounts(GatewayBudget(client=MIB))
    member = OneMember(accounts=accounts)
    pair = Pair(member.http2, window=0)
    put = pb.PutRequest(key=b"key", value=bytes(10_000), prev_kv=True).SerializeToString()
    for _ in range(48):
        pair.client.send_data(pair.open("/etcdserverpb.KV/Put"), message(put), end_stream=True)
        pair.run()
        member.turn()
    assert MIB // 4 < accounts.out_bytes < 0.4 * MIB

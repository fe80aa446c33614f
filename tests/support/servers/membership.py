"""Changes and inspects the members of a test cluster."""

import contextlib

import grpc

from kvnode.proto import rpc_pb2 as rpcpb
from tests.support.servers.node import Node


def call(node: Node, name: str, request, response):  # type: ignore[no-untyped-def]
    with grpc.insecure_channel(node.address) as channel:
        raw = channel.unary_unary(f"/etcdserverpb.{name}")(request.SerializeToString(), timeout=20)
    return response.FromString(raw)


def members(node: Node, linearizable: bool = True) -> list[rpcpb.Member]:
    request = rpcpb.MemberListRequest(linearizable=linearizable)
    return list(call(node, "Cluster/MemberList", request, rpcpb.MemberListResponse).members)


def add(node: Node, url: str, learner: bool = False) -> rpcpb.MemberAddResponse:
    request = rpcpb.MemberAddRequest(peerURLs=[url], isLearner=learner)
    return call(node, "Cluster/MemberAdd", request, rpcpb.MemberAddResponse)


def remove(node: Node, member: int) -> rpcpb.MemberRemoveResponse:
    request = rpcpb.MemberRemoveRequest(ID=member)
    return call(node, "Cluster/MemberRemove", request, rpcpb.MemberRemoveResponse)


def votes(node: Node, name: str) -> bool:
    return any(m.name == name and not m.isLearner for m in members(node))


def voter(node: Node, member: int) -> bool:
    with contextlib.suppress(grpc.RpcError):
        return any(member == m.ID and not m.isLearner for m in members(node))
    return False

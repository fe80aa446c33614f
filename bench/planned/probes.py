"""Clients of a single member, which use it at the earliest moment and never retry.

The load rarely meets these moments, and etcd's client hides a learner's refusal if it has another
endpoint.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import grpc

from bench.planned.load import Recorder
from bench.planned.members import PASSWORD, USER, Members
from bench.planned.native_load import reported
from kvnode import Client
from kvnode.client.messages import put_request
from kvnode.proto import rpc_pb2 as rpcpb
from tests.support.clients.watch_stream import open_channel
from tests.support.servers.cluster import MemberNode
from tests.support.servers.process import READY_SECONDS_MAX
from tests.support.waiting import wait_until

KEY = b"probe"
LEASE_SECONDS = 600


def put(channel: grpc.Channel, recorder: Recorder) -> None:
    with reported(recorder.add, "put", "probe", grpc.RpcError):
        call = channel.unary_unary("/etcdserverpb.KV/Put")
        call(put_request(KEY, b""), READY_SECONDS_MAX, wait_for_ready=True)


def _open_stream(channel: grpc.Channel, method: str, request: bytes) -> bytes:
    """Returns the first response of a stream."""
    call = channel.stream_stream(f"/etcdserverpb.{method}")
    responses = call(iter([request]), READY_SECONDS_MAX, wait_for_ready=True)
    try:
        return bytes(next(responses))
    finally:
        responses.cancel()


def _watch(channel: grpc.Channel, recorder: Recorder) -> None:
    request = rpcpb.WatchRequest(create_request=rpcpb.WatchCreateRequest(key=KEY))
    with reported(recorder.add, "watch", "probe", grpc.RpcError):
        raw = _open_stream(channel, "Watch/Watch", request.SerializeToString())
        if (response := rpcpb.WatchResponse.FromString(raw)).canceled:
            error = response.cancel_reason
            recorder.add({"kind": "ended watch", "client": "probe", "error": error})


def _keep_alive(channel: grpc.Channel, recorder: Recorder, lease: int) -> None:
    request = rpcpb.LeaseKeepAliveRequest(ID=lease)
    with reported(recorder.add, "keepalive", "probe", grpc.RpcError):
        raw = _open_stream(channel, "Lease/LeaseKeepAlive", request.SerializeToString())
        if rpcpb.LeaseKeepAliveResponse.FromString(raw).TTL <= 0:
            recorder.add({"kind": "lost lease", "client": "probe", "error": "a TTL of 0"})


def _native_put(node: MemberNode, recorder: Recorder) -> None:
    with (
        Client(node.endpoint, READY_SECONDS_MAX, user=USER, password=PASSWORD) as client,
        reported(recorder.add, "native", "probe"),
    ):
        client.put(KEY)


def _is_listening(node: MemberNode) -> bool:
    with socket.create_connection(("127.0.0.1", node.port)):
        return True


@contextmanager
def first_clients(members: Members, node: MemberNode, recorder: Recorder) -> Iterator[None]:
    """Sends a put, a watch and a keep-alive as soon as the block has opened the member's port."""
    lease = members.ask(lambda root: root.grant(LEASE_SECONDS)).id

    def connect() -> None:
        wait_until(lambda: _is_listening(node), "the member listens", retry_on=OSError)
        with open_channel(node.address, members.cluster.credentials) as channel:
            probes = [
                pool.submit(put, channel, recorder),
                pool.submit(_watch, channel, recorder),
                pool.submit(_keep_alive, channel, recorder, lease),
            ]
            if not members.is_etcd:
                _native_put(node, recorder)
            for probe in probes:
                probe.result()

    with ThreadPoolExecutor(4) as pool:
        connected = pool.submit(connect)
        yield
        connected.result()

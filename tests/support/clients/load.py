"""Keeps thousands of gRPC puts in flight and triggers an action in the middle of the load."""

import threading
from collections.abc import Callable

import grpc

from kvnode.proto import rpc_pb2 as pb

SECONDS = 60


def put_until(address: str, count: int, then: Callable[[], object]) -> set[bytes]:
    """Calls `then` after `count` acknowledged puts. Returns all acknowledged keys."""
    done: set[bytes] = set()
    enough = threading.Event()
    with grpc.insecure_channel(address) as channel:
        call = channel.unary_unary("/etcdserverpb.KV/Put")

        def answered(future: grpc.Future, key: bytes) -> None:
            if future.code() is grpc.StatusCode.OK:
                done.add(key)
                if len(done) == count:
                    enough.set()

        for number in range(4 * count):
            key = b"load/%d" % number
            put = call.future(pb.PutRequest(key=key, value=b"v").SerializeToString(), SECONDS)
            put.add_done_callback(lambda future, key=key: answered(future, key))
        assert enough.wait(SECONDS)
        then()
    return done

"""A client that keeps reading from one member, to notice a stale read."""

import itertools
import time
from typing import Any

import grpc

from kvnode.client.messages import range_request
from kvnode.proto import rpc_pb2 as rpcpb
from tests.cluster.nemesis import Trial
from tests.support.checkers.linear import KEYS, OK, OPTIONS, blank, shown
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

ANSWER_SECONDS = 20


class Reader:
    """Reads from one member over an established connection and adds the results to the history."""

    numbers = itertools.count(100)  # client ids that the load does not use

    def __init__(self, made: Trial, node: Node) -> None:
        self.history = made.load.history
        self.channel = grpc.insecure_channel(node.address, OPTIONS)
        grpc.channel_ready_future(self.channel).result(ANSWER_SECONDS)
        self.open: list[tuple[dict[str, Any], Any]] = []
        self.answered = 0

    def ask(self) -> None:
        """Starts one read of each key without waiting for the responses."""
        call = self.channel.unary_unary("/etcdserverpb.KV/Range")
        for key in (f"r/{number}" for number in range(KEYS)):
            note = blank("get", next(self.numbers), key)
            note["call"] = time.monotonic_ns()
            future = call.future(range_request(key), timeout=ANSWER_SECONDS)
            future.add_done_callback(
                lambda _, note=note: note.update({"return": time.monotonic_ns()})
            )
            self.open.append((note, future))

    def close(self) -> None:
        """Waits for all reads and records the successful ones."""
        for note, future in self.open:
            if future.exception() is not None:
                continue
            answer = rpcpb.RangeResponse.FromString(future.result())
            wait_until(lambda: "return" in note, "the callback")  # noqa: B023
            note |= {
                "result": OK,
                "revision": answer.header.revision,
                "shown": True,
                "found": shown(answer.kvs),
            }
            self.history.lines.append(note)
            self.answered += 1
        self.channel.close()

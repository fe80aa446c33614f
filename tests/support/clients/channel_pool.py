"""A gRPC channel that sends each call to a random gateway of one node."""

import random
from collections.abc import Callable, Sequence
from functools import partialmethod
from typing import Any

import grpc

from kvnode.client.credentials import Credentials
from tests.support.clients.watch_stream import OWN_CONNECTION, open_channel
from tests.support.servers.process import GATEWAYS

CONNECTIONS_PER_GATEWAY = 3
"""A node spreads its connections evenly, but those of other clients count too."""


class ChannelPool:
    """Has the methods of `grpc.Channel` that the tests use."""

    def __init__(self, channels: list[grpc.Channel]) -> None:
        self.channels = channels
        self.random = random.Random(0)

    def _method(self, kind: str, *arguments: Any, **options: Any) -> Callable[..., Any]:
        methods = [getattr(channel, kind)(*arguments, **options) for channel in self.channels]
        return lambda *request, **settings: self.random.choice(methods)(*request, **settings)

    unary_unary = partialmethod(_method, "unary_unary")
    unary_stream = partialmethod(_method, "unary_stream")
    stream_stream = partialmethod(_method, "stream_stream")

    def close(self) -> None:
        for channel in self.channels:
            channel.close()


def open_pool(
    endpoint: str, tls: Credentials | None, options: Sequence[tuple[str, int]] = ()
) -> Any:
    """Returns a pool if KVNODE_TEST_GATEWAYS gives nodes several gateways, or else a channel."""
    if GATEWAYS == 1:
        return open_channel(endpoint, tls, options)
    options = [*options, OWN_CONNECTION]
    count = CONNECTIONS_PER_GATEWAY * GATEWAYS
    return ChannelPool([open_channel(endpoint, tls, options) for _ in range(count)])

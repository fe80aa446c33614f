"""A gRPC proxy that changes the responses of one method."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import grpc

from kvnode.proto import rpc_pb2


@contextmanager
def lying_proxy(address: str, method: str, lie: Callable[[Any], object]) -> Iterator[str]:
    """Yields the proxy's URL. `lie` edits each response of `method`, such as "Range", in place."""
    class Handler(grpc.GenericRpcHandler):
        def service(self, call: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
            def forward(requests: Iterator[bytes], _: object) -> Iterator[bytes]:
                for data in channel.stream_stream(call.method)(requests):
                    if call.method.endswith(f"/{method}"):
                        response = getattr(rpc_pb2, f"{method}Response").FromString(data)
                        lie(response)
                        data = response.SerializeToString()
                    yield data

            return grpc.stream_stream_rpc_method_handler(forward)

    with ThreadPoolExecutor(16) as pool, grpc.insecure_channel(address) as channel:
        server = grpc.server(pool, [Handler()])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"http://127.0.0.1:{port}"
        finally:
            server.stop(None).wait()

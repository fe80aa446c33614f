"""A gRPC proxy that changes the requests or responses of one method."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import grpc

from kvnode.proto import rpc_pb2


@contextmanager
def lying_proxy(
    address: str,
    method: str,
    lie: Callable[[Any], object] = lambda _: None,
    intercept: Callable[[Any], Any] | None = None,
) -> Iterator[str]:
    """Yields the proxy's URL. `lie` edits each response of `method`, such as "Range", in place.
    It may also yield responses to send before that one.

    intercept: edits the only request of a call in place, or returns a response of its own.
    """

    class Handler(grpc.GenericRpcHandler):
        def service(self, call: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
            def forward(requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
                send = channel.stream_stream(call.method)
                try:
                    yield from (
                        falsify(send, requests)
                        if call.method.endswith(f"/{method}")
                        else send(requests)
                    )
                except grpc.RpcError as error:
                    context.abort(error.code(), error.details())

            return grpc.stream_stream_rpc_method_handler(forward)

    def falsify(send: Any, requests: Iterator[bytes]) -> Iterator[bytes]:
        stem = "Compaction" if method == "Compact" else method
        if intercept:
            request = getattr(rpc_pb2, f"{stem}Request").FromString(next(requests))
            if (response := intercept(request)) is not None:
                yield response.SerializeToString()
                return
            requests = iter([request.SerializeToString()])
        for data in send(requests):
            response = getattr(rpc_pb2, f"{stem}Response").FromString(data)
            if isinstance(added := lie(response), Iterator):
                yield from (message.SerializeToString() for message in added)
            yield response.SerializeToString()

    with ThreadPoolExecutor(16) as pool, grpc.insecure_channel(address) as channel:
        server = grpc.server(pool, [Handler()])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"http://127.0.0.1:{port}"
        finally:
            server.stop(None).wait()

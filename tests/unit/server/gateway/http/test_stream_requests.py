"""The requests of a JSON stream are the same however TCP splits them."""

import json
from collections import deque
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.base.codes import Grpc
from kvnode.base.limits import HTTP_STREAM_BYTES_MAX
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.handlers.errors import Refused
from kvnode.server.gateway.http.json_requests import parse_stream
from kvnode.server.gateway.http.json_schema import table_of
from tests.unit.server.gateway.http.http_site import WATCH, FakeSite, Served, serve

TABLE = table_of(rpcpb.WatchRequest.DESCRIPTOR)
STREAM = (
    r'{"create_request":{"key":"YQ\u003d\u003d","watch_id":1.0}}'
    '\r\n{"create_request":{"key":"Yg==","prev_kv":true,"watch_id":0.2e+1,"x":[null,false,-1]}}'
    r' {"größe":"}\"{\\","create_request":{"key":"Yw\u003d\u003d","watch_id":30E-1}}'
).encode()


class Body:
    """The part of an exchange that supplies a body in these pieces."""

    def __init__(self, pieces: list[bytes]) -> None:
        self.pieces = deque(pieces)

    @property
    def is_body_taken(self) -> bool:
        return not self.pieces

    def take(self) -> bytes:
        return self.pieces.popleft()


def outcome(stream: bytes, *cuts: int) -> list[bytes | Grpc]:
    """Returns the requests, and the status if the stream is refused."""
    pieces = [stream[start:end] for start, end in pairwise([0, *sorted(cuts), len(stream)])]
    found: list[bytes | Grpc] = []
    try:
        for request in parse_stream(Body(pieces), TABLE, has_several=True):  # type: ignore[arg-type]
            if isinstance(request, bytes):
                found.append(request)
    except Refused as refused:
        found.append(refused.status)
    return found


def creation(key: bytes = b"", **fields: int) -> bytes:
    return rpcpb.WatchRequest(create_request={"key": key, **fields}).SerializeToString()


def test_every_split_in_two_and_single_bytes() -> None:
    expected = [
        creation(b"a", watch_id=1),
        creation(b"b", watch_id=2, prev_kv=True),
        creation(b"c", watch_id=3),
    ]
    for cut in range(len(STREAM)):
        assert outcome(STREAM, cut) == expected, STREAM[:cut]
    assert outcome(STREAM, *range(len(STREAM))) == expected


VALUES = st.recursive(
    st.none() | st.booleans() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda values: st.lists(values) | st.dictionaries(st.text(), values),
    max_leaves=5,
)


@given(st.lists(VALUES, max_size=4), st.booleans(), st.binary(max_size=3), st.data())
def test_any_split_gives_the_same_result(
    values: list[object], is_ascii: bool, damage: bytes, data: st.DataObject
) -> None:
    messages = [{"x": value, "create_request": {"watch_id": n}} for n, value in enumerate(values)]
    stream = "".join(json.dumps(each, ensure_ascii=is_ascii) for each in messages).encode()
    positions = st.integers(0, len(stream))
    cuts, damaged_at = data.draw(st.lists(positions)), data.draw(positions)
    assert outcome(stream, *cuts) == [creation(watch_id=n) for n in range(len(values))]
    damaged = stream[:damaged_at] + damage + stream[damaged_at:]
    assert outcome(damaged, *cuts) == outcome(damaged)


def message_of(size: int) -> bytes:
    return b'{"create_request":{}'.ljust(size - 1) + b"}"


@pytest.mark.parametrize("cuts", [(), (1000,), (HTTP_STREAM_BYTES_MAX + 3,)])
def test_the_limit_holds_for_each_message_in_any_split(cuts: tuple[int, ...]) -> None:
    largest = message_of(HTTP_STREAM_BYTES_MAX)
    assert outcome(b"{}\n%s\n%s" % (largest, largest), *cuts) == [b"", creation(), creation()]
    too_large = message_of(HTTP_STREAM_BYTES_MAX + 1)
    assert outcome(b"{}%s{}" % too_large, *cuts) == [b"", Grpc.RESOURCE_EXHAUSTED]


def test_a_message_above_the_limit_ends_the_stream_with_an_error() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        site.handlers[WATCH] = lambda call, request: None
        status, _, body = await served.ask(
            "POST", "/v3/watch", message_of(HTTP_STREAM_BYTES_MAX + 1)
        )
        error = {"code": 8, "message": "a message exceeds the limit of 65536 bytes"}
        assert (status, json.loads(body)) == (429, {"error": error})
        assert site.calls[0].cancelled and not site.calls[0].got

    serve(case)

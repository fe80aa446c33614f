"""A unary response is one HTTP chunk, also if it is a list that is never in memory as a whole."""

import asyncio
import tracemalloc
from typing import Any

import pytest

from kvnode.base.codes import Grpc
from kvnode.base.limits import KIB, MIB
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.http.json_lists import may_be_large
from tests.oracle import json_mapping
from tests.support.waiting import async_wait_until
from tests.unit.server.gateway.http.http_site import (
    RANGE,
    FakeCall,
    FakeSite,
    Served,
    parse_response,
    serve,
)

STREAM = "/etcdserverpb.KV/RangeStream"
LIST = b'{"key":"AA==","range_end":"AA=="%s}'
MANY = 10_000  # more keys than a short list has
SUMMARY: dict[str, Any] = {"header": {"revision": 5}, "more": True, "count": 50}


def post(body: bytes, headers: bytes = b"") -> bytes:
    head = b"POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nConnection: close\r\n"
    return head + b"%sContent-Length: %d\r\n\r\n%s" % (headers, len(body), body)


def assert_whole(raw: bytes, response: rpcpb.RangeResponse) -> None:
    """Asserts that the body is the response's JSON: with a length if tiny, or as one chunk."""
    head, _, body = raw.partition(b"\r\n\r\n")
    text = json_mapping.encode(response)
    assert head.startswith(b"HTTP/1.1 200 ")
    is_equal = body == (text if len(text) <= KIB else b"%x\r\n%s\r\n0\r\n\r\n" % (len(text), text))
    assert is_equal, body[:100]


def keys(first: int, count: int) -> list[dict[str, bytes]]:
    return [{"key": b"%06d" % n, "value": bytes(n % 4)} for n in range(first, first + count)]


def message(**fields: Any) -> bytes:
    return rpcpb.RangeStreamResponse(range_response=fields).SerializeToString()


def reply(call: FakeCall, counts: list[int], **summary: Any) -> None:
    """Sends messages with these numbers of keys, and ends the call."""
    for index, count in enumerate(counts):
        last = SUMMARY | summary if index == len(counts) - 1 else {}
        call.reply(message(kvs=keys(sum(counts[:index]), count), **last))
    call.end(0, "")


def script(site: FakeSite, *passes: Any) -> None:
    """Makes each RangeStream run the next function, or `reply` with the next list."""

    def handle(call: FakeCall, request: rpcpb.RangeRequest) -> None:
        current = passes[len(site.calls) - 1]
        current(call) if callable(current) else reply(call, current)

    site.handlers[STREAM] = handle


@pytest.mark.parametrize(
    ("count", "value_bytes"),
    [(0, 0), (1, 744), (1, 747), (1, 750), (1, 753), (1, 756), (100, 300), (3000, 300), (2, MIB)],
)
def test_a_response_is_whole(count: int, value_bytes: int) -> None:
    async def case(site: FakeSite, served: Served) -> None:
        response = rpcpb.RangeResponse(kvs=[{"value": bytes(value_bytes)}] * count)
        site.handlers[RANGE] = lambda request: response
        assert_whole(await served.raw(post(b'{"key":"AA=="}')), response)

    serve(case)


@pytest.mark.parametrize(
    "counts", [[2], [10, 20, 1], [10, 0], [10, MANY, 5, 1], [MANY, MANY, 0], [10, MANY], [MANY, 0]]
)
def test_a_list_is_whole(counts: list[int]) -> None:
    async def case(site: FakeSite, served: Served) -> None:
        script(site, counts, [1, sum(counts) - 2, 1])  # the passes may differ in their messages
        raw = await served.raw(post(LIST % b""))
        assert_whole(raw, rpcpb.RangeResponse(kvs=keys(0, sum(counts)), **SUMMARY))
        assert len(site.calls) == (2 if MANY in counts[:-1] else 1)

    serve(case)


@pytest.mark.parametrize(
    ("options", "summary", "revision"),
    [
        (b"", {}, 5),
        (b',"revision":-1', {}, 5),
        (b',"revision":3', {}, 3),
        (b',"time_ms":1000', {"revision": 2}, 2),
    ],
)
def test_the_second_pass_reads_the_revision_of_the_first(
    options: bytes, summary: dict[str, int], revision: int
) -> None:
    async def case(site: FakeSite, served: Served) -> None:
        script(
            site,
            lambda call: reply(call, [MANY, 1], **summary),
            lambda call: reply(call, [MANY, 1], header={"revision": 9}),
        )
        raw = await served.raw(post(LIST % options))
        assert_whole(raw, rpcpb.RangeResponse(kvs=keys(0, MANY + 1), **SUMMARY, **summary))
        span = {"key": b"\0", "range_end": b"\0"}
        assert site.calls[1].got == [
            rpcpb.RangeRequest(**span, revision=revision, serializable=True)
        ]

    serve(case)


def failure(status: Grpc, after_keys: int = 0) -> Any:
    def fail(call: FakeCall) -> None:
        if after_keys:
            call.reply(message(kvs=keys(0, after_keys)))
        call.end(status, "failed")

    return fail


def test_a_compaction_between_the_passes_does_not_fail_the_list() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        script(site, [MANY, 1], failure(Grpc.OUT_OF_RANGE))
        newer = rpcpb.RangeResponse(header={"revision": 9}, kvs=keys(7, MANY))
        site.handlers[RANGE] = lambda request: newer
        assert_whole(await served.raw(post(LIST % b"")), newer)
        assert site.calls[2].got == site.calls[0].got

    serve(case)


@pytest.mark.parametrize(
    ("passes", "status"),
    [
        ([failure(Grpc.OUT_OF_RANGE, after_keys=10)], 400),
        ([failure(Grpc.OUT_OF_RANGE, after_keys=MANY)], 400),
        ([[MANY, 1], failure(Grpc.PERMISSION_DENIED)], 403),
    ],
)
def test_a_failure_before_the_response_has_its_status(passes: list[Any], status: int) -> None:
    async def case(site: FakeSite, served: Served) -> None:
        script(site, *passes)
        found, _, body = parse_response(await served.raw(post(LIST % b"")))
        assert found == status and b'"message":"failed"' in body

    serve(case)


@pytest.mark.parametrize(
    "second_pass", [failure(Grpc.OUT_OF_RANGE, after_keys=MANY), [MANY, 0], [MANY, 2]]
)
def test_a_failed_or_different_second_pass_truncates_the_chunk(second_pass: Any) -> None:
    async def case(site: FakeSite, served: Served) -> None:
        script(site, [MANY, 1], second_pass)
        _, _, body = (await served.raw(post(LIST % b""))).partition(b"\r\n\r\n")
        size, _, text = body.partition(b"\r\n")
        assert 0 < len(text) < int(size, 16)

    serve(case)


def test_both_passes_share_the_timeout() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        script(site, [MANY, 1], [MANY, 1])
        await served.raw(post(LIST % b"", b"Grpc-Timeout: 100S\r\n"))
        first, second = (call.timeout for call in site.calls)
        assert first == 100 and second is not None and 0 < second < first

    serve(case)


@pytest.mark.full
def test_a_huge_list_takes_little_memory() -> None:
    count, part = 200, message(kvs=[{"value": bytes(10_000)}] * 10)

    async def supply(call: FakeCall) -> None:
        for _ in range(count):
            while call.paused:
                await asyncio.sleep(0)
            call.reply(part)
        reply(call, [0])

    async def case(site: FakeSite, served: Served) -> None:
        tracemalloc.start()
        try:
            async with asyncio.TaskGroup() as tasks:
                site.handlers[STREAM] = lambda call, request: tasks.create_task(supply(call))
                reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
                writer.write(post(LIST % b""))
                await reader.readuntil(b"\r\n\r\n")
                bytes_left = int(await reader.readline(), 16)
                assert bytes_left > count * len(part)
                while bytes_left:
                    bytes_left -= len(await reader.readexactly(min(bytes_left, 65536)))
                assert await reader.read() == b"\r\n0\r\n\r\n"
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak_bytes < count * len(part) / 4
        writer.close()
        await async_wait_until(lambda: site.accounts.in_bytes == 0)

    serve(case)


def test_which_ranges_are_read_as_a_stream() -> None:
    for given, large in (
        ({"range_end": b"z"}, True),
        ({"range_end": b"z", "limit": 10}, False),
        ({"range_end": b"z", "limit": 11}, True),
        ({"range_end": b"z", "limit": -1}, True),
        ({}, False),
        ({"range_end": b"z", "count_only": True}, False),
        ({"range_end": b"z", "sort_order": 1}, False),
        ({"range_end": b"z", "sort_target": 1}, False),
        ({"range_end": b"z", "min_mod_revision": 1}, False),
        ({"range_end": b"z", "max_mod_revision": 1}, False),
        ({"range_end": b"z", "min_create_revision": 1}, False),
        ({"range_end": b"z", "max_create_revision": 1}, False),
        ({"range_end": b"z", "keys_only": True, "serializable": True, "revision": 4}, True),
    ):
        request = rpcpb.RangeRequest(key=b"a", **given)  # type: ignore[arg-type]
        assert may_be_large(request.SerializeToString()) is large, given

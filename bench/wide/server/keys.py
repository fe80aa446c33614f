"""The operations of the services KV, Watch and Publisher."""

from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from typing import Any

from bench.wide.comparison import WrongAnswerError
from bench.wide.dataset import LIST, PAGE, Dataset, numbered
from bench.wide.server.connection import Connection, Step, Stream, next_message, rpc_named
from bench.wide.server.operation import (
    ONE_AND_MANY,
    Operation,
    has_header,
    in_turn,
    puts,
    repeated,
    under,
)

WATCH = "Watch/Watch"
REPLAYED_TXNS = 50


def reads(data: Dataset) -> Iterator[Operation]:
    def has(count: int) -> Any:
        return lambda response: len(response.kvs) == count and data.value in response.kvs[-1].value

    def is_sorted(response: Any) -> bool:
        values = [kv.value for kv in response.kvs]
        return len(values) == data.list_keys and all(a <= b for a, b in pairwise(values))

    async def stream_list(client: Connection) -> Step:
        async def step() -> None:
            stream = await client.stream("KV/RangeStream", **under(LIST))
            last = await next_message(stream)
            while message := await stream.receive():
                last = message
            stream.close()
            client.check_later(rpc_named("KV/RangeStream"), last, has_count)

        return step

    def has_count(response: Any) -> bool:
        return bool(response.range_response.count == data.list_keys)

    key = {"key": numbered(PAGE, 0)}
    fast = {"clients": ONE_AND_MANY, "json_goal": 0.5}
    yield repeated("get", "KV/Range", key, has(1), **fast)
    yield repeated("serializable get", "KV/Range", key | {"serializable": True}, has(1), **fast)
    yield repeated("short list", "KV/Range", under(PAGE), has(data.page_keys), **fast)
    yield repeated("long list", "KV/Range", under(LIST), has(data.list_keys), json_goal=0.5)
    yield Operation("long list as a stream", ("KV/RangeStream",), stream_list)
    yield repeated(
        "long list by value", "KV/Range", under(LIST) | {"sort_target": "VALUE"}, is_sorted
    )
    yield repeated(
        "count of a long list",
        "KV/Range",
        under(LIST) | {"count_only": True},
        lambda response: response.count == data.list_keys,
    )


def writes(data: Dataset) -> Iterator[Operation]:
    def own_keys(client: Connection, count: int) -> list[bytes]:
        return [numbered(b"/written/%d/" % client.number, number) for number in range(count)]

    async def put(value: bytes, client: Connection) -> Step:
        return await client.prepare("KV/Put", has_header, key=own_keys(client, 1)[0], value=value)

    async def swap(client: Connection) -> Step:
        keys = own_keys(client, 1)
        await client.ask("KV/Put", key=keys[0], value=data.value)
        compare = [{"key": keys[0], "target": "VALUE", "value": data.value}]
        success = puts(keys, data.value)
        return await client.prepare(
            "KV/Txn", lambda r: r.succeeded, compare=compare, success=success
        )

    async def txn(count: int, client: Connection) -> Step:
        success = puts(own_keys(client, count), data.value)
        return await client.prepare("KV/Txn", lambda r: len(r.responses) == count, success=success)

    async def publish(client: Connection) -> Step:
        changes = [{"key": key, "value": data.value} for key in own_keys(client, data.txn_puts)]
        return await client.prepare("Publisher/Publish", lambda r: r.last_revision, puts=changes)

    async def delete(count: int, client: Connection) -> Step:
        keys = own_keys(client, count)
        span = {"key": keys[0], "range_end": keys[-1] + b"\0"}
        remove = await client.prepare("KV/DeleteRange", lambda r: r.deleted == count, **span)
        return in_turn(await txn(count, client), remove)

    async def large_get(client: Connection) -> Step:
        await client.ask("KV/Put", key=b"/large", value=data.large_value)
        return await client.prepare(
            "KV/Range", lambda r: r.kvs[0].value == data.large_value, key=b"/large"
        )

    async def compact(client: Connection) -> Step:
        async def step() -> None:
            written = await client.ask("KV/Put", key=b"/compacted", value=data.value)
            await client.ask("KV/Compact", revision=written.header.revision, physical=True)

        return step

    write = partial(Operation, clients=ONE_AND_MANY, writes=True)
    long_txn = partial(txn, data.txn_puts)
    yield write("put", ("KV/Put",), partial(put, data.value), json_goal=0.5)
    yield write("compare-and-swap", ("KV/Txn",), swap, json_goal=0.5)
    yield write("put and delete", ("KV/DeleteRange",), partial(delete, 1))
    yield Operation("long txn", ("KV/Txn",), long_txn, ONE_AND_MANY)
    yield Operation("publication", ("Publisher/Publish",), publish, on_etcd=long_txn)
    yield Operation("long txn and delete", ("KV/DeleteRange",), partial(delete, data.txn_puts))
    yield Operation("large get", ("KV/Range",), large_get)
    yield Operation("large put", ("KV/Put",), partial(put, data.large_value))
    yield Operation("put and compaction", ("KV/Compact",), compact, writes=True)


def watches(data: Dataset) -> Iterator[Operation]:
    rpc = rpc_named(WATCH)

    async def watch(client: Connection, **request: Any) -> Stream:
        stream = await client.stream(WATCH, create_request=request)
        client.check_later(rpc, await next_message(stream), is_created)
        return stream

    def is_created(response: Any) -> bool:
        return response.created and not response.canceled

    def has_event(response: Any) -> bool:
        return [event.kv.value for event in response.events] == [data.value]

    async def create(client: Connection) -> Step:
        async def step() -> None:
            (await watch(client, key=b"/watched")).close()

        return step

    async def fan_out(count: int, client: Connection) -> Step:
        async def step() -> None:
            await put()
            for stream in streams:
                client.check_later(rpc, await next_message(stream), has_event)

        key = numbered(b"/watched/", client.number)
        put = await client.prepare("KV/Put", has_header, key=key, value=data.value)
        streams = [await watch(client, key=key) for _ in range(count)]
        for stream in streams:
            client.cleanup.callback(stream.close)
        return step

    async def replay(client: Connection) -> Step:
        async def step() -> None:
            stream = await watch(client, **under(prefix), start_revision=first.header.revision)
            values = 0
            while values < REPLAYED_TXNS * len(keys):
                values += (await next_message(stream)).count(client.spell(data.value))
            stream.close()
            if values > REPLAYED_TXNS * len(keys):
                raise WrongAnswerError("a watch has repeated events")

        prefix = b"/replayed/"
        keys = [numbered(prefix, number) for number in range(data.txn_puts)]
        first, *_ = [
            await client.ask("KV/Txn", success=puts(keys, data.value)) for _ in range(REPLAYED_TXNS)
        ]
        return step

    watching = partial(Operation, rpcs=(WATCH,), json_goal=0.5)
    yield watching("new watch", start=create, clients=ONE_AND_MANY)
    yield watching("put to a watch", start=partial(fan_out, 1), clients=ONE_AND_MANY, writes=True)
    yield watching("put to many watches", start=partial(fan_out, data.watches))
    yield watching("watch of a long history", start=replay)

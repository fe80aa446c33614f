"""Fuzzes the HTTP/2 server, which must serve the input or disconnect, using bounded memory."""

import random

from kvnode.config.memory_plan import GatewayBudget
from kvnode.server.gateway.grpc.connection import Connection, Http2
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from tests.ext.echo_calls import CHAT, ECHO, EchoMethods
from tests.support.clients.h2_client import Pair, Transport, message

BYTES_MAX = 40 << 20


def new_server() -> Http2:
    """Returns an Http2 server with a frozen clock."""
    server = Http2(
        accounts=MemoryAccounts(GatewayBudget()), max_message_bytes=1 << 20, header_bytes_max=16384
    )
    server.set_clock(1_000_000_000)
    methods = EchoMethods(server)
    server.routes.add(b"/t.T/Echo", methods, ECHO)
    server.routes.add(b"/t.T/Chat", methods, CHAT, True, True)

    def counted(send: bytes, times: int):  # type: ignore[no-untyped-def]
        def handler(call) -> None:  # type: ignore[no-untyped-def]
            left = [times]

            def go() -> None:
                while left[0] and call.send_window() > 0:
                    call.send(send)
                    left[0] -= 1
                if not left[0]:
                    call.finish()

            call.on_message = lambda data: go()
            call.on_writable = go

        return handler

    server.route_python("/t.T/Long", counted(b"x" * 100_000, 30), server_streams=True)
    server.route_python("/t.T/Flood", counted(b"y" * 100, 3000), server_streams=True)
    return server


def session() -> bytes:
    """Returns the bytes sent by a client that exercises most features."""
    sent = bytearray()
    pair = Pair(new_server(), window=1 << 20)
    give = pair.give

    def keep(data: bytes) -> None:
        sent.extend(data)
        give(data)

    pair.give = keep  # type: ignore[method-assign]
    sent += b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex("000000040000000000")
    for path in ("/t.T/Echo", "/t.T/Long", "/t.T/Flood", "/t.T/Nope"):
        pair.call(path, message(b"123"), ("token", "abc"), grpc_timeout="5S")
    stream = pair.open("/t.T/Chat", ("hasleader", "true"))
    for n in range(5):
        pair.send(stream, message(b"m" * n * 100))
    pair.client.ping(b"12345678")
    gone = pair.open("/t.T/Chat")
    pair.client.reset_stream(gone)
    pair.client.increment_flow_control_window(1000)
    pair.client.end_stream(stream)
    pair.run()
    return bytes(sent)


def seeds() -> list[bytes]:
    return [session()]


def fuzz(data: bytes, chunk: int = 0) -> None:
    """Feeds `data` to a new connection, all at once or `chunk` bytes at a time."""
    server = new_server()
    accounts = server.accounts
    transport = Transport()
    connection = Connection(server, transport)  # type: ignore[arg-type]
    step = chunk or len(data) or 1
    for at in range(0, len(data), step):
        connection.received(data[at : at + step])
        server.flush()
        transport.written.clear()
        server.check()
        accounts.check()
        assert accounts.in_bytes + accounts.out_bytes < BYTES_MAX
        if transport.closed:
            break
    if not transport.closed:
        for _ in range(50):
            server.flush()
    connection.connection_lost(None)
    server.flush()
    server.check()
    accounts.check()
    assert server.open_streams == accounts.in_bytes == accounts.out_bytes == 0


def mutate(data: bytes, source: random.Random) -> bytes:
    """Randomly changes, deletes, duplicates or copies a few bytes."""
    out = bytearray(data)
    for _ in range(source.choice((1, 1, 2, 5, 20))):
        at = source.randrange(24 if source.random() < 0.9 else 0, len(out))
        kind = source.randrange(5)
        if kind == 0:
            out[at] = source.randrange(256)
        elif kind == 1:
            out[at] ^= 1 << source.randrange(8)
        elif kind == 2:
            del out[at : at + source.choice((1, 4, 9, 100))]
        elif kind == 3:
            n = source.choice((1, 9, 17, 300))
            out[at:at] = out[at : at + n]
        else:
            other = source.randrange(len(out))
            out[at : at + 9] = out[other : other + 9]
        if len(out) < 30:
            break
    return bytes(out)

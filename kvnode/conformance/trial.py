"""One run of a case, and the steps that cases are made of.

A case gives commands to the adapter, and injects faults into the proxy. It then compares the
adapter's replies with what the store really has.
"""

import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass

from kvnode import AsyncClient
from kvnode.conformance.adapter import Adapter, Reply, to_json
from kvnode.conformance.cluster import Cluster
from kvnode.conformance.faults import MessageFilter
from kvnode.conformance.frames import shortened
from kvnode.conformance.proxy import Fault, Message, Proxy
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.transcript import Transcript

TRIES = 3
"""A binding on a busy machine may miss a time limit by chance, but not every time."""


@dataclass(frozen=True)
class StartedPut:
    """A put that the adapter was asked to make."""

    id: int
    key: bytes
    value: bytes


@dataclass
class Trial:
    """`store` bypasses the proxy. A step that fails raises a Violation of `rule`."""

    prefix: bytes
    cluster: Cluster
    store: AsyncClient
    proxy: Proxy
    adapter: Adapter
    transcript: Transcript
    rule: Rule = Rule.ADAPTER
    key_count: int = 0

    def new_key(self) -> bytes:
        self.key_count += 1
        return b"%s%d" % (self.prefix, self.key_count)

    def inject(self, *faults: Fault) -> None:
        self.proxy.faults.extend(faults)

    @contextmanager
    def injecting(self, fault: Fault) -> Iterator[None]:
        self.inject(fault)
        yield
        self.proxy.faults.remove(fault)

    @asynccontextmanager
    async def authentication(self) -> AsyncIterator[None]:
        """Turns authentication on for a while."""
        await self.store.auth_enable()
        try:
            yield
        finally:
            await self.store.auth_disable()
            await self.cluster.settled_revision()

    async def wait[T](self, find: Callable[[], T | None], expected: object) -> T:
        """Returns the first true result of `find`."""

        def find_while_running() -> T | None:
            result = find()
            status = self.adapter.status
            if not result and status is not None:
                raise Violation(self.rule, expected, f"the adapter exited with status {status}")
            return result

        return await self.transcript.wait(find_while_running, self.rule, expected)

    async def sent(self, condition: MessageFilter, expected: object, since: int = 0) -> Message:
        """Waits for a message from the binding. `since` is an index into `proxy.sent`."""
        return await self.wait(
            lambda: next(filter(condition, self.proxy.sent[since:]), None), expected
        )

    async def session(self) -> int:
        """Returns the first session that the binding has used."""
        message = await self.sent(lambda sent: bool(sent.frame.session), "a write in a session")
        return message.frame.session

    async def reply(self, command: int, expected: object = None) -> Reply:
        """Waits for the next reply to a command."""
        expected = expected or f"a reply to command {command}"
        return (await self.wait(lambda: self.adapter.replies[command], expected)).popleft()

    def compare(self, reply: Reply, **fields: object) -> None:
        """Requires these fields. The reply must be an error exactly if they include `code`."""
        wanted = json.loads(to_json({"id": reply["id"], **fields}))
        differs = any(reply.get(name) != value for name, value in wanted.items())
        if differs or ("error" in reply) != ("code" in fields):
            raise Violation(self.rule, _described(wanted), _described(reply))

    async def expect(self, command: int, **fields: object) -> None:
        self.compare(await self.reply(command, _described({"id": command, **fields})), **fields)

    async def connect(self, rule: Rule, user: str = "", password: str = "") -> None:
        """Creates the binding's client. Once the adapter is responsive, the steps test `rule`."""
        command = self.adapter.send(
            "connect", endpoints=self.proxy.endpoints, user=user, password=password
        )
        await self.wait(
            lambda: self.adapter.replies[command] or self.proxy.connections,
            "a reply to connect; flush standard output after each line",
        )
        self.rule = rule
        reply = await self.reply(command)
        self.adapter.declare(reply)
        if user:
            self.adapter.need("login")
        self.compare(reply)

    def start_put(
        self, value: bytes = b"v", *, key: bytes = b"", lease: int = 0, prev_kv: bool = False
    ) -> StartedPut:
        key = key or self.new_key()
        command = self.adapter.send("put", key=key, value=value, lease=lease, prev_kv=prev_kv)
        return StartedPut(command, key, value)

    async def finish(self, *puts: StartedPut) -> None:
        """Requires that each put is executed once, and that the binding reports its revision."""
        for put in puts:
            reply = await self.reply(put.id)
            self.compare(reply)
            self.compare(reply, revision=await self.stored(put.key, put.value))

    async def stored(self, key: bytes, value: bytes, writes: int = 1) -> int:
        """Requires the key's value and how often it was written. Returns its revision."""
        kv = await self.store.get(key)
        if kv is None or (kv.version, kv.value) != (writes, value):
            actual = f"version {kv.version}, value {kv.value!r}" if kv else "no such key"
            expected = f"{key!r} in the store with version {writes}, value {value!r}"
            raise Violation(self.rule, shortened(expected), shortened(actual))
        return kv.mod_revision

    async def put_and_get(self, value: bytes = b"v", key: bytes = b"") -> None:
        put = self.start_put(value, key=key)
        await self.finish(put)
        await self.expect(self.adapter.send("get", key=put.key), value=value)


Case = Callable[[Trial], Awaitable[None]]


def _described(reply: Reply) -> str:
    kind = "error" if "code" in reply or "error" in reply else "successful reply"
    return f"the {kind} {shortened(to_json(reply))}"

"""Lets `kvnode conformance` drive the Python client. See docs/reference/adapter.md.

kvnode conformance -- python examples/conformance_adapter.py
"""

import asyncio
import json
import sys
import tempfile
from base64 import b64decode, b64encode

import kvnode

PARTS = ["login", "put_batch", "range", "txn", "lease", "watch", "mirror", "deadline", "curve"]


def reply(id, **fields):
    line = json.dumps({"id": id, **fields}, default=lambda data: b64encode(data).decode())
    print(line, flush=True)


class Adapter:
    """Has a method for each op."""

    def __init__(self):
        self.tasks, self.leases, self.mirrors = {}, {}, {}

    async def connect(self, id, endpoints, user, password):
        self.client = kvnode.AsyncClient(endpoints, user=user, password=password, timeout=3600)
        reply(id, parts=PARTS)

    async def put(self, id, key, value, lease, prev_kv, timeout=None):
        done = await self.client.put(
            b64decode(key), b64decode(value), lease=lease, prev_kv=prev_kv, timeout=timeout
        )
        reply(id, revision=done.revision)

    async def get(self, id, key, timeout=None):
        kv = await self.client.get(b64decode(key), timeout=timeout)
        reply(id, value=kv.value if kv else None)

    async def put_batch(self, id, puts, timeout=None):
        pairs = [(b64decode(put["key"]), b64decode(put["value"])) for put in puts]
        done = await self.client.put_batch(pairs, timeout=timeout)
        reply(id, refused=[{"index": item.index, "code": item.code} for item in done.refused])

    async def range(self, id, prefix, serializable, timeout=None):
        found = await self.client.range(
            b64decode(prefix),
            prefix=True,
            serializable=serializable,
            keys_only=True,
            timeout=timeout,
        )
        reply(id, keys=[kv.key for kv in found.kvs])

    async def txn(self, id, key, version, value, branch, timeout=None):
        key, value = b64decode(key), b64decode(value)
        puts = [kvnode.put(key, value)]
        then, otherwise = (puts, []) if branch == "success" else ([], puts)
        done = await self.client.txn(
            kvnode.version(key) == version, then=then, otherwise=otherwise, timeout=timeout
        )
        reply(id, succeeded=done.succeeded, revision=done.revision)

    async def lease(self, id, ttl):
        self.leases[id] = await self.client.lease(ttl, on_lost=lambda _: reply(id, lost=True))
        reply(id, granted=True)

    async def revoke(self, id, lease):
        await self.leases[lease].close()
        reply(id)

    async def watch(self, id, prefix, start_revision):
        watch = self.client.watch(
            b64decode(prefix), prefix=True, start_revision=start_revision, prev_kv=True
        )
        async with watch as events:
            reply(id, created=True)
            async for event in events:
                kv = event.kv
                reply(id, type=event.type, revision=kv.mod_revision, key=kv.key, value=kv.value)

    async def cancel(self, id, watch):
        self.tasks[watch].cancel()
        reply(id)

    async def mirror(self, id, prefix):
        self.mirrors[id] = await self.client.mirror(b64decode(prefix))
        reply(id)

    async def view(self, id, mirror, revision):
        mirror = self.mirrors[mirror]
        if revision:
            await mirror.wait_for_revision(revision)
        kvs = [{"key": key, "value": value} for key, value in mirror.items()]
        reply(id, kvs=kvs, revision=mirror.revision, stale=not mirror.connected)

    async def curve(self, id, endpoints, server_key, public_key, secret_key, key):
        with tempfile.NamedTemporaryFile("w") as key_file:
            print(secret_key, file=key_file, flush=True)
            keys = kvnode.Credentials(curve_key=key_file.name, curve_server_key=server_key)
            async with kvnode.AsyncClient(endpoints, credentials=keys, timeout=3600) as client:
                await client.get(b64decode(key))
        reply(id)

    async def close(self, id):
        await self.client.close()
        reply(id)

    async def execute(self, id, op, **fields):
        if "timeout_ms" in fields:
            fields["timeout"] = fields.pop("timeout_ms") / 1000
        try:
            await getattr(self, op)(id, **fields)
        except kvnode.UncertainError as error:
            reply(id, error=str(error), code=kvnode.Code.OUTCOME_UNKNOWN)
        except kvnode.AppliedError as error:
            reply(
                id,
                error=str(error),
                code=kvnode.Code.APPLIED,
                revision=error.revision,
                succeeded=error.succeeded,
            )
        except Exception as error:
            reply(id, error=repr(error), code=getattr(error, "code", 0))

    async def run(self):
        while line := await asyncio.to_thread(sys.stdin.readline):
            command = json.loads(line)
            self.tasks[command["id"]] = asyncio.create_task(self.execute(**command))


if __name__ == "__main__":
    asyncio.run(Adapter().run())

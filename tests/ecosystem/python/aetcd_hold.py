"""Keeps two watches and a lease open with aetcd, which has no TLS. See ../holders.py."""

import asyncio
import os
import sys
from urllib.parse import urlsplit

import aetcd


async def repeat(name, work):
    while True:
        try:
            await work(name)
        except Exception as error:
            print("error", name, repr(error))
        await asyncio.sleep(5)


async def main():
    async def watch(key):
        async for event in await client.watch(key.encode(), start_revision=1):
            print("event", key, event.kv.value.decode())

    url = urlsplit(sys.argv[1].split(",")[0])
    login = os.getenv("ETCDCTL_USER"), os.getenv("ETCDCTL_PASSWORD")
    client = aetcd.Client(url.hostname, url.port, *login, timeout=20)
    lease = await client.lease(60)
    await client.put(b"lease/aetcd", b"", lease)
    renewing = repeat("lease", lambda _: lease.refresh())
    await asyncio.gather(repeat("a", watch), repeat("b", watch), renewing)


asyncio.run(main())

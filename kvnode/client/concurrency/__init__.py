"""Threads, futures and lifetimes: what lets the client work with and without asyncio.

Read `loop_thread` first, which runs the `AsyncClient` behind a blocking `Client`.
"""

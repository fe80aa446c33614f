"""Threads, futures and lifetimes: what lets the client work with and without asyncio."""

"""The Python client: `AsyncClient` in `async_client`, and the blocking `Client` in `client`.

Read `async_client` first, and then follow a call through the first two folders:

    operations/    a method for each request
    links/         sends a request over gRPC or the native protocol, retries it, and fails over
    reads/         watches, and other reads that take several responses
    recipes/       leases, locks, mirrors and others that are built from several requests
    browsing/      lists keys like folders
    concurrency/   the threads that let `Client` work without asyncio

The other modules define the arguments and results of the methods. The glossary defines session,
deduplication window, credit, in doubt, guard, stamp and commit message.
"""

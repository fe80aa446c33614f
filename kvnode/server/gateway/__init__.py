"""The gateway: the process that serves clients. Start with `gateway`, which runs the turns.

Sockets mostly queue requests, and a turn then handles all of them together. Reads are served from
the database, and writes go to consensus. docs/internals/clients.md follows a call through the code,
and docs/reference/glossary.md explains turn, session, quarantine and the other general terms.

The folders are layers, listed here from the bottom to the top. Each imports only earlier ones.

    context      the turns, deadlines, links to other processes, and views of database and cluster
    admission    who sends a request, whether they may, and whether there is memory for it
    grpc         gRPC over HTTP/2: connections, streams and calls
    responses    the way of a response to its client, and the logs of slow and refused requests
    load         the load of each client, and rate limits
    reads        reads, from their admission to their response
    watches      the events of each watcher
    leases       keep-alives, and queries of leases
    writes       writes, from their admission to their result
    maintenance  long jobs on the whole database: compaction, hashes and snapshots
    auth         logins, passwords and tokens
    member       this member as its clients see it; it creates the parts that hold requests
    handlers     what each RPC does
    http         the HTTP server, its pages, and JSON
    native       the port of the native ZeroMQ protocol
    ports        the listening sockets, and the wiring of each protocol to the layers below
"""

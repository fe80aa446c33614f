"""The gateway: the process that serves clients. Start with `gateway`, which runs the turns.

Most requests are only queued when they are read from a socket. A turn then handles them together.
Reads are served from the database, and writes go to consensus. docs/internals/clients.md follows a
call through the code, and docs/reference/glossary.md explains turn, session, quarantine and the
other general terms.

Each folder imports only from those below it in this list.

    ports        the listening sockets, and the wiring of each protocol to the folders below
    native       the port of the native ZeroMQ protocol
    http         the HTTP server, its pages, and JSON
    handlers     what each RPC does
    member       this member's status, and whether it serves; it creates the paths of requests
    maintenance  long jobs: hashes, snapshots, and requests to defragment or change the members
    auth         logins, passwords and tokens
    load         the load of each client, and rate limits
    dispatch     validates key-value requests, and separates reads from writes
    writes       writes, from their admission to their result
    reads        reads, from their admission to their response
    watches      the events of each watcher
    leases       keep-alives, and queries of leases
    responses    sends each response to its client, and logs slow and refused requests
    grpc         gRPC over HTTP/2: connections, streams and calls
    admission    who sends a request, and whether they may
    memory       the memory that each client holds, and who waits for it
    metering     counts the requests of each client
    context      the turns, deadlines, links to other processes, and views of database and cluster
"""

"""Divides a node's memory among its buffers. docs/guides/size-a-node.md has examples.

With plenty of memory, there is nothing to decide. The processes themselves take a fixed amount
(`fixed_bytes`), and each buffer has its usual size (`BufferSizes`).

A small machine or a memory limit complicates that. Keeping the usual sizes would work until a burst
fills the buffers, and the kernel then kills the node. Halving the buffers for half the memory would
fail too, because the processes need as much as before. So the memory plan subtracts the fixed
amount first, and shrinks all buffers by the same factor, until they fit into the rest even if all
are full at once.

For example, the processes of a node with one gateway and without TLS take 80 MiB. A limit of 512
MiB leaves 432 MiB for buffers that usually take 2,136 MiB, so each gets about a fifth of its size.

Several gateways complicate it again. A request is served by one gateway, so each should have as
much memory for its clients as a sole gateway. But if the plan counted that buffer once per gateway,
all other buffers would shrink more. So it is counted once. Only memory that is left when every
buffer has its usual size goes to the clients of further gateways. If some is left even then, the
memtables may grow into half of it (`table_growth_within`).

`GatewayBudget` divides one gateway's share among the holders of its memory.
"""

from typing import NamedTuple

from kvnode.base.limits import (
    CLIENT_BYTES_DEFAULT,
    CLIENTS_BYTES_DEFAULT,
    FLUSH_PAGES_BYTES,
    KIB,
    MEMTABLE_BYTES_DEFAULT,
    MIB,
    QUEUE_BYTES,
    RESPONSE_BYTES_MAX,
)

NODE_BYTES = 64 * MIB  # the supervisor, consensus, the applier and a copier
GATEWAY_BYTES = 16 * MIB
CRYPTO_BYTES = 24 * MIB  # OpenSSL and the relay
BUFFERS_BYTES_MIN = 48 * MIB
TABLE_COPIES = 1.5  # a flushed table stays until its last reader has left it
TABLES_BYTES_MAX = 1024 * MIB  # memtables grow no further, because a crash replays their contents
SPARE_PART = 2  # they leave half of the spare memory to the page cache, or to a defragmentation
QUEUES = 6  # for the applier, for followers, and the entries in transit
CLIENT_PART = 6  # one client may take a sixth of the memory for all clients


class BufferSizes(NamedTuple):
    """The sizes of a node's buffers in bytes."""

    memtable: int = MEMTABLE_BYTES_DEFAULT
    clients: int = CLIENTS_BYTES_DEFAULT
    flush_pages: int = FLUSH_PAGES_BYTES
    queue: int = QUEUE_BYTES

    @property
    def client(self) -> int:
        """The memory for one client."""
        return min(CLIENT_BYTES_DEFAULT, self.clients // CLIENT_PART)

    @property
    def total(self) -> int:
        """The memory that they take if all are full."""
        tables = int(TABLE_COPIES * self.memtable)
        return tables + self.clients + self.flush_pages + QUEUES * self.queue


def fixed_bytes(gateways: int, uses_crypto: bool) -> int:
    """Returns the memory of a node's processes without their buffers."""
    crypto_bytes = CRYPTO_BYTES if uses_crypto else 0
    return NODE_BYTES + gateways * GATEWAY_BYTES + crypto_bytes


def buffers_within(size: int, gateways: int) -> BufferSizes:
    """Returns the largest buffers that fit in `size` bytes, from the least to the usual ones."""
    usual = BufferSizes()
    total = min(max(size, BUFFERS_BYTES_MIN), usual.total)
    buffers = BufferSizes(*(part * total // usual.total for part in usual))
    spare = max(0, size - usual.total)
    return buffers._replace(clients=min(buffers.clients + spare, gateways * usual.clients))


def table_growth_within(spare: int) -> int:
    """Returns by how much the memtables may grow, if the plan leaves `spare` bytes free.

    A flush of random keys rewrites most of the key index, however small its memtable is. So a store
    with a large index writes less if its memtables are larger, and are flushed less often.
    """
    fitting = int(max(0, spare) / SPARE_PART / TABLE_COPIES) // MIB * MIB
    return min(fitting, TABLES_BYTES_MAX - MEMTABLE_BYTES_DEFAULT)


class GatewayBudget:
    """Every size of a gateway's memory, in bytes. docs/internals/memory.md has the rules.

    `total` is the memory for all clients, and `client` that for one connection. `deletes` is the
    memory for a delete, or 0 without a memory limit.

    What the clients are charged is at most the sum of five terms, which is `total`:

        general + requests + sorts + responses + chunks

    The last four are pools. Each admits one oversized message besides, such as a response of 192
    MiB, or the events of one revision.
    """

    def __init__(
        self,
        total: int = CLIENTS_BYTES_DEFAULT,
        client: int = CLIENT_BYTES_DEFAULT,
        deletes: int = 0,
    ) -> None:
        self.total = total

        # --- the terms of the sum ---
        # The connections, with their calls, watches and small messages.
        self.general = total * 20 // 32
        # Large requests that are arriving.
        self.requests = total * 3 // 32
        # The sort entries of sorted reads.
        self.sorts = total // 32
        # Large responses that are held whole: of writes, of native reads, and over JSON.
        self.responses = total * 5 // 32
        # The current chunks of lists and watches.
        self.chunks = total * 3 // 32
        # A message up to this size is small, and needs no pool.
        self.small = 64 * KIB

        # --- the parts of the general memory ---
        # The connections themselves. The rest is for their calls.
        self.general_connections = total * 18 // 32
        # The same with half of each pool, which further connections reserve.
        self.connections = total * 24 // 32
        # Above this, new TLS connections use small records, which saves each up to 32 KiB.
        self.many_connections = self.connections // 16
        # Requests in execution. Above this no client is read, because the WAL is behind.
        self.executing = min(total // 8, 96 * MIB)
        # Above this they are refused. It is higher, because many uploads can end in one turn.
        self.executing_max = max(total * 3 // 8, 160 * MIB)
        # The keys of all watches. The watches themselves need the other half.
        self.watched_keys = total // 2
        # The number of watches. Each takes about 160 bytes.
        self.watches = total // 256

        # --- the largest oversized messages ---
        # A native response.
        self.native_response = min(total * 3 // 8, RESPONSE_BYTES_MAX)
        # The sort entries of one read.
        self.sort = min(total * 5 // 8, 256 * MIB)
        # The events of one revision, which can't be split.
        self.revision = min(total * 3 // 4, deletes // 3 if deletes else total)

        # --- one client ---
        # Its requests, and its unread output, in the general memory. Above it, calls are refused.
        self.client = client
        # Its large requests that arrive at once; also its long reads. Calls need the rest.
        self.uploads = client // 4
        # It may send this much on one connection, and on one stream, before it must wait.
        self.window = min(client // 8, total // 128, 8 * MIB)
        self.stream_window = min(max(total // 4096, 16 * KIB), self.small - 1)
        # Its unread small output. Watches stop at half of that, so that its calls still run.
        self.unread = min(client, total // 4) * 7 // 8
        # The queue of a rate limit. It leaves a limited client memory for its keep-alives.
        self.rate_limit_queue = min(client // 8, 4 * MIB)
        # The same for the later messages of a client's limited streams.
        self.rate_limited = client * 3 // 4
        # A unary response in a WebSocket. Its JSON takes several times as much.
        self.websocket_response = client // 4
        # A native client's waiting requests. Above its credit, they are mostly bookkeeping.
        self.native_waiting = client * 3 // 2

        # --- the applier ---
        # One delete; 0 for no limit. It may take all the memory that the buffers would.
        self.deletes = deletes
        # The deletes that run at once, in all gateways. Other members add to the same entry.
        self.parallel_deletes = deletes // 4
        # The applier's responses to one batch of writes; 0 for no limit. Each process copies them.
        self.results = deletes * 2 // 5
        # What the applier's malloc may keep of them once they are sent. By itself it keeps 64 MiB.
        self.results_slack = self.results // 4

        # --- the measured memory, which includes what libraries allocate ---
        # At this growth, the largest clients are disconnected.
        self.evict_at = total * 95 // 100
        # They are disconnected down to this, so that the next request doesn't start another round.
        self.evict_to = total * 4 // 5
        # Above this growth, free memory is returned to the system, so nobody is evicted for it.
        self.collect_at = total // 2
        # The free memory that malloc may keep, because returning it takes time.
        self.slack = total // 16
        # Above this charge, the process is measured often.
        self.busy = total // 32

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

`GatewayBudget` turns one gateway's share into the thresholds at which its clients wait.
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
    """Every threshold of a gateway's memory, in bytes. No other module scales a limit.

    `total` is the memory for all clients, and `client` that for one connection. `deletes` is the
    memory for a delete, or 0 without a memory limit.

    A gateway charges each client for its requests and its unread output. Near a limit, large work
    waits, and at the limit it is refused. Libraries take memory that nobody is charged for. So
    the memory monitor also measures the growth of the process, and disconnects the largest clients.
    The thresholds are separate caps, and don't add up to `total`.

    The thresholds for a client's unread output lie one `unread_step` apart. For example, a watch
    that nobody reads stops at four steps. Large reads stop only at five, so they still run.

    docs/internals/memory.md has the rules. `make data-rewrite` copies each threshold and its
    comment into the reference.
    """

    def __init__(
        self,
        total: int = CLIENTS_BYTES_DEFAULT,
        client: int = CLIENT_BYTES_DEFAULT,
        deletes: int = 0,
    ) -> None:
        # What all clients may add to the gateway.
        self.total = total
        # At this measured growth, the largest clients are disconnected.
        self.evict_at = total * 95 // 100
        # They are disconnected down to this, so that the next request doesn't start another round.
        self.evict_to = total * 4 // 5
        # Above this growth, free memory is returned to the system, so nobody is evicted for it.
        self.collect_at = total // 2
        # The free memory that malloc may keep, because returning it takes time.
        self.slack = total // 16
        # Above this charge, clients may be waiting, so the process is measured often.
        self.busy = total // 32
        # The connections themselves. They leave a quarter for their messages.
        self.connections = total * 3 // 4
        # Above this, new TLS connections use small records, which saves each up to 32 KiB.
        self.many_connections = self.connections // 16
        # Requests in execution. Above this no client is read, because the WAL is behind.
        self.executing = min(total // 8, 96 * MIB)
        # Above this they are refused. It is higher, because many uploads can end in one turn.
        self.executing_max = max(total * 3 // 8, 160 * MIB)
        # A native response. It is built whole, beside the requests and responses of others.
        self.native_response = min(total * 3 // 8, RESPONSE_BYTES_MAX)
        # The keys of all sorted reads. One sort may need all of it.
        self.sorts = min(total * 5 // 8, 256 * MIB)
        # Above this, sorts run one at a time, so that each can finish.
        self.parallel_sorts = self.sorts // 8
        # The events of one revision, which can't be split. Nobody is disconnected for this much.
        self.revision = min(total * 3 // 4, deletes // 3 if deletes else total)
        # One delete; 0 for no limit. It may take all the memory that the buffers would.
        self.deletes = deletes
        # The deletes that run at once, in all gateways. Other members add to the same entry.
        self.parallel_deletes = deletes // 4
        # The applier's responses to one batch of writes; 0 for no limit. Each process copies them.
        self.results = deletes * 2 // 5
        # What the applier's malloc may keep of them once they are sent. By itself it keeps 64 MiB.
        self.results_slack = self.results // 4
        # The keys of all watches. The watches themselves need the other half.
        self.watched_keys = total // 2
        # The number of watches. Each takes about 160 bytes.
        self.watches = total // 256
        # A client's requests, and its unread output. Above this in either, its calls are refused.
        self.client = client
        # Above this, a client is slowed down, so that it doesn't reach its limit.
        self.client_busy = client // 2
        # A client's large requests that arrive at once; also its long reads. Calls need the rest.
        self.uploads = client // 4
        # A client may send this much before it learns that it must wait.
        self.window = min(client // 8, 8 * MIB)
        # Above this much data, queued calls get no flow-control window, so open ones keep theirs.
        self.queued_data = self.window // 4
        # The most that one call's unread output counts. Above it, its client's streams queue less.
        self.unread_step = min(client, total // 4) // 8
        # At this much unread output of a client, its RangeStreams wait.
        self.unread_range_streams = 3 * self.unread_step
        # Its watches wait. This is below the next thresholds, so reads and writes still run.
        self.unread_streams = 4 * self.unread_step
        # Its large reads wait.
        self.unread_reads = 5 * self.unread_step
        # Its writes that return values wait.
        self.unread_writes = 6 * self.unread_step
        # Its small calls wait. They stay a step below the limit, at which they would be refused.
        self.unread_small = 7 * self.unread_step
        # Its streams also wait above this real size, because a few huge revisions fill a gateway.
        self.unread_real = total // 4
        # The queue of a rate limit. It leaves a limited client memory for its keep-alives.
        self.rate_limit_queue = min(client // 8, 4 * MIB)
        # The same for the later messages of a client's limited streams.
        self.rate_limited = client * 3 // 4
        # A unary response in a WebSocket. Its JSON takes several times as much.
        self.websocket_response = client // 4
        # A native client's waiting requests. Above its credit, they are mostly bookkeeping.
        self.native_waiting = client * 3 // 2
        # A native client's responses besides the largest. Refusals can't wait, so they end here.
        self.native_buffer = client * 4
        # A response up to this size is small. It costs about as much as a connection.
        self.small = 64 * KIB

    def pools(self, connection_bytes: int) -> dict[str, int]:
        """Returns the thresholds that shrink as the connections themselves take memory."""
        # All messages. Allocators and libraries need the other three eighths for them.
        full = (self.total - connection_bytes) * 5 // 8
        return {
            "full": full,
            # Large requests and native responses may reserve up to this. Small calls need the rest.
            "reservable": full * 3 // 4,
            # Above this, large requests take turns and streams queue little, so that all fit.
            "tight": full // 3,
            # Above this much unsent output, large reads wait. TLS and transports copy it.
            "responses": full // 4,
            # Large reads get this much more after each stall, because some clients never read.
            "overdraft": full // 128,
        }

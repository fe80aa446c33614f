"""The calls of one native connection, without I/O. Its methods and events are those of GrpcCalls.

The load generator uses this for kvnode's own protocol, in which one message carries many requests.
`start` queues a call, `next_output` returns a message to send, and `receive` turns responses into
events: (waiter, status, payload). A refusal's status is its code. The caller handles all messages
but REQUESTS and RESPONSES.

The server's credit limits the bytes of unanswered requests. Writes have no session, by which the
server would recognize a copy, because the load generator never resends one.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t

from kvnode._core.bytes.buf cimport (
    kv_buf,
    kv_buf_clear,
    kv_buf_free,
    kv_get_bytes,
    kv_put_bytes,
    kv_rd,
    kv_rd_init,
    kv_rd_left,
)
from kvnode.net.native_messages cimport (
    HEADER_BYTES,
    ITEM_BYTES,
    OP_REQUESTS,
    RESPONSE_BYTES,
    RESPONSE_MORE,
    RESPONSE_PART,
    ResponseHead,
    write_header,
    write_item,
)

from collections import deque

from kvnode.base.codes import STATUS, Kind
from kvnode.client.links.grpc_calls import LOST, MESSAGE

cdef enum:
    OUTPUT_BYTES = 256 << 10

cdef dict KIND_OF_PATH = {kind.request.rpc.encode(): int(kind) for kind in Kind}


cdef class NativeCall:
    """One call or stream."""

    cdef object queue
    cdef object waiter
    cdef uint32_t id
    cdef int kind
    cdef int64_t credit_bytes  # 0 for a stream
    cdef list parts  # of a stream's next message

    cdef int begin(self, uint32_t id, int kind, queue, waiter, bytes body) except -1:
        self.id = id
        self.kind = kind
        self.queue = queue
        self.waiter = waiter
        if body is None:
            self.parts = []
        else:
            self.credit_bytes = ITEM_BYTES + len(body)
            self.send(body, last=True)

    cpdef send(self, bytes body, bint last):
        """Queues a message. `last` is ignored: it is there only to match GrpcCall.send."""
        self.queue.append((self, body))


cdef class NativeCalls:
    """Requests wait here while they would exceed `credit_bytes`."""

    cdef int64_t credit_bytes
    cdef readonly bint draining  # no new calls; the caller closes it when the open ones have ended
    cdef int64_t pending_bytes  # the credit that sent and unanswered requests have taken
    cdef uint32_t last_id
    cdef dict calls
    cdef object queue  # (call, body) of each message that has not been sent yet
    cdef kv_buf out

    def __init__(self):
        self.calls = {}
        self.queue = deque()

    def __dealloc__(self):
        kv_buf_free(&self.out)

    def __len__(self):
        return len(self.calls)

    def on_credit(self, int64_t credit_bytes):
        self.credit_bytes = credit_bytes

    def on_leaving(self):
        """The gateway is shutting down, and accepts no more calls."""
        self.draining = True

    def start(self, bytes path, waiter, bytes body, tuple metadata):
        """Starts a call, or a stream if `body` is None. The protocol has no metadata."""
        cdef NativeCall call = NativeCall.__new__(NativeCall)
        self.last_id += 1
        call.begin(self.last_id, KIND_OF_PATH[path], self.queue, waiter, body)
        self.calls[call.id] = call
        return call

    def next_output(self):
        """Returns the next REQUESTS message, or b"" if there is none."""
        cdef NativeCall call
        cdef bytes body
        cdef uint32_t count = 0
        # Scratch space for each request's ITEM_BYTES, and at last for the message's larger header.
        cdef uint8_t[HEADER_BYTES] head
        kv_buf_clear(&self.out)
        while self.queue and self.out.n < OUTPUT_BYTES:
            call, body = self.queue[0]
            if self.pending_bytes + call.credit_bytes > self.credit_bytes:
                break
            self.queue.popleft()
            self.pending_bytes += call.credit_bytes
            write_item(head, call.id, call.kind, len(body))
            kv_put_bytes(&self.out, head, ITEM_BYTES)
            kv_put_bytes(&self.out, <const char *> body, len(body))
            count += 1
        if self.out.err:
            raise MemoryError
        if not count:
            return b""
        write_header(head, OP_REQUESTS, count)
        return <bytes> head[:HEADER_BYTES] + <bytes> self.out.p[:self.out.n]

    def receive(self, bytes message not None, list events not None):
        """Appends the events of a RESPONSES message. Errors: ValueError if it is malformed."""
        cdef kv_rd reader
        cdef const ResponseHead *head
        cdef const uint8_t *body
        cdef NativeCall call
        kv_rd_init(&reader, <const char *> message, len(message))
        kv_get_bytes(&reader, HEADER_BYTES)
        while kv_rd_left(&reader):
            head = <const ResponseHead *> kv_get_bytes(&reader, RESPONSE_BYTES)
            body = kv_get_bytes(&reader, 0 if reader.bad else head.size)
            call = None if reader.bad else self.calls.get(head.id)
            if call is None:
                raise ValueError("the server sent a malformed response")
            payload = <bytes> body[:head.size]
            if head.state & RESPONSE_MORE:
                # The stream stays open. RESPONSE_PART means that this message continues too.
                call.parts.append(payload)
                if not head.state & RESPONSE_PART:
                    events.append((call.waiter, MESSAGE, b"".join(call.parts)))
                    call.parts.clear()
                continue
            del self.calls[head.id]
            self.pending_bytes -= call.credit_bytes
            if head.code and head.code in STATUS:
                # The load generator recognizes an error by its text, as it does over gRPC.
                payload = STATUS[head.code][1].encode()
            events.append((call.waiter, head.code, payload))

    def end(self, bytes reason not None):
        """Ends all open calls after the connection is lost, and returns their events."""
        calls = self.calls
        self.calls = {}
        return [((<NativeCall> call).waiter, LOST, reason) for call in calls.values()]

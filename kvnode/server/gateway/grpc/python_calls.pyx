# distutils: language = c++
"""Calls that Python serves (PythonCall) and calls that Python makes inside the process (LocalCall).

This is the middle layer of the gRPC server. `route_python` assigns a Python handler to a method.
`open_local` calls any routed method without a connection, as the JSON gateway does.

Invariants:
  1. An exception in a handler is logged and ends its call with INTERNAL. The process keeps running.
  2. A flush calls a local call's on_end exactly once, as its last callback, unless the call was
     cancelled.
"""

import binascii

from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport uint64_t

from kvnode._core.bytes.buf cimport kv_load_be32, kv_put_bytes
from kvnode._core.bytes.slices cimport slice_of
from kvnode._core.shared.work cimport WORK_PYTHON, count_work
from kvnode.server.gateway.grpc.calls cimport (
    GRPC_INTERNAL,
    GRPC_RESOURCE_EXHAUSTED,
    PREFIX_BYTES,
    MethodHandler,
)
from kvnode.server.gateway.grpc.stream_state cimport (
    CALL_TRUNCATED,
    CALL_UNUSED,
    has_finished,
    metadata_of,
    write_prefix,
)
from kvnode.server.gateway.memory.accounts cimport REFUSE, AccountHolder, client_of

from kvnode._core.shared import connection_errors
from kvnode._core.shared.refusals import report_refused_call
from kvnode.base.connections.authors import NO_CLIENT

cdef enum:
    HANDLER_BYTES = 4096  # the Python objects of one call
    FIRST_BYTES = 4096  # of a response; one that is too large is refused before the rest is taken
    PYTHON_COPIES = 2  # of a response: its chunks and the joined message, or that and its JSON


cdef dict decode_metadata(list pairs):
    """Returns text values by name, or bytes for names that end in -bin.

    The values of a repeated name are joined with commas. For -bin names the last value wins.
    """
    metadata = {}
    for raw_name, value in pairs:
        name = raw_name.decode("latin-1")
        if name.endswith("-bin"):
            try:
                metadata[name] = binascii.a2b_base64(value + b"=" * ((4 - len(value) % 4) % 4))
            except binascii.Error:
                metadata[name] = value
        elif name in metadata:
            metadata[name] += "," + value.decode("latin-1")
        else:
            metadata[name] = value.decode("latin-1")
    return metadata


cdef class PythonCall:
    """One call of a method that Python serves. The handler calls `listen` to get its messages."""

    cdef PythonMethod method
    cdef CallHandle call
    cdef readonly str path
    cdef readonly bint done
    cdef public object on_message
    cdef public object on_half_close
    cdef public object on_gone
    cdef public object on_writable

    cdef void attach(self, PythonMethod method, CallHandle call) noexcept:
        self.method = method
        self.call = call
        self.path = method.path

    @property
    def metadata(self) -> dict:
        """The client's metadata (see `decode_metadata`). It is empty once the call has ended."""
        cdef Stream *stream = self.method.streams.find(self.call)
        return decode_metadata(metadata_of(stream)) if stream != NULL else {}

    @property
    def client(self) -> tuple:
        """The caller's ClientIdentity, or NO_CLIENT once the call has ended."""
        cdef Stream *stream = self.method.streams.find(self.call)
        return client_of(stream.account, stream.user) if stream != NULL else NO_CLIENT

    @property
    def peer(self):
        """The client's address as `getpeername` returns it, or None once the call has ended."""
        cdef Stream *stream = self.method.streams.find(self.call)
        if stream == NULL:
            return None
        if stream.conn != NULL:
            return (<object> stream.conn).peer
        client = (<InProcessStreams> self.method.streams).local_clients[stream.call.number]
        return getattr(client, "peer", None)

    def listen(self, *, on_message, on_half_close, on_gone) -> None:
        """Sets the callbacks for what the client does."""
        self.on_message = on_message
        self.on_half_close = on_half_close
        self.on_gone = on_gone

    def when_writable(self, callback) -> None:
        """Calls `callback` whenever the client has made room for more messages."""
        self.on_writable = callback

    def send_window(self) -> int:
        """Returns the bytes that the call can still accept. If <= 0, wait for on_writable."""
        return self.method.streams.request_space(self.call)

    def send(self, bytes message not None) -> None:
        """Sends one message, unless the call has ended."""
        kv_put_bytes(self.method.streams.begin_message(self.call), <char *> message, len(message))
        self.method.streams.end_message(self.call)

    def finish(self, int status=0, str text="") -> None:
        """Ends the call after the messages sent so far. No callback follows."""
        cdef bytes encoded = text.encode()
        if not self.done:
            self.end()
            self.method.forget(self.call)
            self.method.streams.finish(self.call, status, encoded)

    cdef void end(self) noexcept:
        """Drops the callbacks. They refer back to the call, and the cycle would delay freeing."""
        self.done = True
        self.on_message = self.on_half_close = self.on_gone = self.on_writable = None

    cdef int run(self, callback, tuple arguments=()) except -1:
        count_work(WORK_PYTHON)
        try:
            if callback is not None:
                callback(*arguments)
        except Exception as error:
            connection_errors.report(error)
            self.finish(GRPC_INTERNAL, "kvnode: internal error, see the log of this member")
        return 0


cdef class PythonMethod(MethodHandler):
    """Adapts the handler callbacks of one method to its Python handler."""

    cdef Streams streams
    cdef str path
    cdef object handler
    cdef dict calls  # the open PythonCalls by stream number

    def __cinit__(self, Streams streams, str path, handler):
        self.streams = streams
        self.path = path
        self.handler = handler
        self.calls = {}

    cdef int forget(self, CallHandle call) except -1:
        self.calls.pop(call.number, None)
        return 0

    cdef int on_open(self, CallHandle call, int method) except -1:
        cdef PythonCall python_call = PythonCall()
        python_call.attach(self, call)
        self.calls[call.number] = python_call
        self.streams.charge(call, HANDLER_BYTES)
        return python_call.run(self.handler, (python_call,))

    cdef int on_message(self, CallHandle call, int method, const uint8_t *p, size_t n) except -1:
        cdef PythonCall python_call = self.calls.get(call.number)
        cdef Stream *stream = self.streams.find(call)
        if python_call is None or stream == NULL:
            return 0
        if not stream.route.client_streams:
            self.streams.charge(call, 2 * n)  # the handler keeps the decoded request
        return python_call.run(python_call.on_message, (p[:n],))

    cdef int on_half_close(self, CallHandle call, int method) except -1:
        cdef PythonCall python_call = self.calls.get(call.number)
        return 0 if python_call is None else python_call.run(python_call.on_half_close)

    cdef int on_gone(self, CallHandle call, int method) except -1:
        cdef PythonCall python_call = self.calls.pop(call.number, None)
        if python_call is not None:
            python_call.run(python_call.on_gone)
            python_call.end()
        return 0

    cdef int on_space(self, CallHandle call, int method) except -1:
        cdef PythonCall python_call = self.calls.get(call.number)
        return 0 if python_call is None else python_call.run(python_call.on_writable)


cdef class LocalClient:
    """The abstract client side of a call made inside the process."""

    is_native = False

    cdef Stream *start(self, InProcessStreams streams, bytes path, Account *account) except? NULL:
        """Returns a new stream to pass to `open_call`, or NULL if the path was refused."""
        cdef Stream *stream = streams.new_local_stream(self, account)
        self.streams = streams
        self.call = stream.call
        stream.route = streams.routes.find(path)
        if stream.route == NULL:
            streams.refuse_unknown(stream, path)
            return NULL
        return stream

    cdef int feed(self, Stream *stream, const uint8_t *p, size_t n) except -1:
        """Sends one request message. Ends the call if that adds to a client above its limit.

        A later message that takes no memory is never refused. Otherwise a request for progress
        would end the watches of a client that is only slow to read.
        """
        cdef uint8_t prefix[PREFIX_BYTES]
        cdef Account *account = stream.account
        # For a call's first message, everything that the client holds counts as added.
        # `has_started` is set once a message has passed the rate limit.
        cdef Py_ssize_t held = account.in_bytes if stream.has_started else 0
        write_prefix(prefix, n)
        self.streams.call_input.feed(stream, prefix, PREFIX_BYTES)
        self.streams.call_input.feed(stream, p, n)
        if account.in_bytes > held and self.streams.accounts.for_request(account) == REFUSE:
            self.streams.refuse_for_memory(stream)
        return 0

    cdef int drain(self, Stream *stream) except -1:
        """Is called by a flush when the stream has new output or has finished."""
        raise NotImplementedError

    cdef size_t next_chunk(self, Stream *stream, size_t bytes_max) noexcept:
        """Returns how many bytes of the current message the caller must now `take_output`.

        The stream must have output. Afterwards `left` is 0 if the chunk completes its message.
        """
        cdef uint8_t prefix[PREFIX_BYTES]
        if self.left == 0:
            self.streams.take_output(stream, prefix, PREFIX_BYTES)
            self.left = kv_load_be32(prefix + 1)
        cdef size_t n = min(self.left, stream.queued, bytes_max)
        self.left -= n
        return n

    cdef int wake(self) except -1:
        """Makes the next flush call `drain`, unless the stream has been released."""
        cdef Stream *stream = self.streams.streams[self.call.number]
        if stream.phase != CALL_UNUSED and stream.call.reuse_count == self.call.reuse_count:
            self.streams.touch(stream)
        return 0

    cdef int release(self) except -1:
        """Cancels the call if it is still open, and frees its stream."""
        return self.streams.release_local(self.streams.streams[self.call.number])


cdef class LocalCall(LocalClient):
    """A call from Python to one of this gateway's methods."""

    cdef object on_message
    cdef object on_end
    cdef AccountHolder holder
    cdef list chunks  # of the current response message
    cdef bint paused
    cdef bint draining  # `drain` is running, and it releases the stream if a callback cancels
    cdef readonly bint done
    cdef readonly object peer

    def __init__(self, accounts, on_message, on_end, peer):
        self.on_message = on_message
        self.on_end = on_end
        self.chunks = []
        self.peer = peer
        self.holder = AccountHolder(accounts, self.evict)
        self.holder.account.copies = PYTHON_COPIES
        self.holder.account.is_caller_visible = True

    @property
    def is_finished(self) -> bool:
        """Whether its method has ended it. Unless it is paused, the current flush calls on_end."""
        return self.streams.find(self.call) == NULL

    def send(self, bytes message not None) -> None:
        """Sends one request message."""
        cdef Stream *stream = self.streams.find(self.call)
        if stream != NULL:
            self.feed(stream, message, len(message))

    def half_close(self) -> None:
        """Signals that no more request messages follow."""
        cdef Stream *stream = self.streams.find(self.call)
        if stream != NULL:
            self.streams.call_input.half_close(stream)

    def set_timeout(self, double seconds) -> None:
        """Gives the call a deadline, as the header grpc-timeout does."""
        cdef Stream *stream = self.streams.find(self.call)
        if stream != NULL:
            self.streams.set_timeout(stream, <uint64_t> (seconds * 1e6))

    def describe_caller(self, *, bint is_visible, double delay_seconds) -> None:
        """Says whether its caller is known to wait, and for how long the request has waited.

        A write can wait for long only while that caller is visible (context/deadlines).
        """
        if self.holder.account != NULL:
            self.holder.account.is_caller_visible = is_visible
            self.holder.account.input_delay = delay_seconds

    def cancel(self) -> None:
        """Cancels the call. Neither on_message nor on_end is called again."""
        if not self.done:
            self.done = True
            if not self.draining:
                self.release()

    def evict(self) -> None:
        """Ends the call at once, because the gateway is out of memory."""
        if not self.done:
            self.cancel()
            self.run(self.on_end, GRPC_RESOURCE_EXHAUSTED, "etcdserver: too many requests")

    def pause(self) -> None:
        """Stops delivering messages. They queue up in the stream until it is full."""
        self.set_paused(True)

    def resume(self) -> None:
        """Resumes delivery with the next flush."""
        if self.paused:
            self.set_paused(False)
            self.wake()

    cdef void set_paused(self, bint is_paused) noexcept:
        cdef Stream *stream = self.streams.find(self.call)
        self.paused = is_paused
        if stream != NULL:
            stream.is_paused = is_paused
            self.streams.unblock(stream)

    cdef int release(self) except -1:
        self.holder.close()
        self.chunks = []
        return LocalClient.release(self)

    cdef int drain(self, Stream *stream) except -1:
        cdef bytes chunk
        self.draining = True
        while stream.queued and not self.done and not self.paused:
            # A long message arrives over several flushes. Its chunks are charged until it is whole.
            size = self.next_chunk(stream, stream.queued if self.left else <size_t> FIRST_BYTES)
            chunk = PyBytes_FromStringAndSize(NULL, size)
            stream.collected_bytes += size
            self.streams.take_output(stream, chunk, len(chunk))
            self.chunks.append(chunk)
            too_large = self.left > <size_t> self.streams.accounts.limits.client + stream.queued
            if too_large and not stream.route.server_streams:
                # Python would decode it in one turn, into several times its size.
                report_refused_call("its JSON response is too large: raise --max-client-bytes")
                self.cancel()
                self.run(
                    self.on_end,
                    GRPC_RESOURCE_EXHAUSTED,
                    "the response is larger than "
                    "--max-client-bytes: read fewer keys at a time, or use gRPC",
                )
            elif self.left == 0:
                message = b"".join(self.chunks)
                self.chunks = []
                self.streams.on_collected(stream)
                self.run(self.on_message, message)
        # Unless the call is done or paused, the loop has taken all output, so on_end comes last.
        if has_finished(stream) and not self.done and not self.paused:
            self.done = True
            self.run(
                self.on_end,
                GRPC_INTERNAL if stream.phase == CALL_TRUNCATED else stream.status,
                stream.text.p[: stream.text.n].decode("utf-8", "replace"),
            )
        self.draining = False
        return self.release() if self.done else 0

    def run(self, callback, *arguments):
        try:
            callback(*arguments)
        except Exception as error:
            connection_errors.report(error)
            self.cancel()


cdef class InProcessStreams(Streams):
    """Streams with their call_input. They also support Python handlers and local calls."""

    def __cinit__(self, **_):
        self.call_input = CallInput(self)
        self.local_clients = {}

    def check(self) -> None:
        """Also checks `CallInput`. For tests."""
        super().check()
        self.call_input.check()

    cdef void release(self, Stream *stream) noexcept:
        self.call_input.forget(stream)
        Streams.release(self, stream)

    def is_native(self, CallHandle call) -> bool:
        client = self.local_clients.get(call.number)
        return client is not None and client.is_native

    def route_python(
        self, str path not None, handler, bint client_streams=False, bint server_streams=False
    ) -> None:
        """Calls `handler(PythonCall)` whenever the headers of a call to `path` have arrived."""
        self.routes.add(
            path.encode(),
            PythonMethod(self, path, handler),
            number=0,
            client_streams=client_streams,
            server_streams=server_streams,
            metadata=True,
        )

    def open_local(
        self,
        str path not None,
        on_message,
        on_end,
        dict metadata=None,
        uint32_t user=0,
        peer=None,
        bytes author not None=b"",
        AccountHolder connection=None,
    ) -> LocalCall:
        """Calls a routed method as `user`, or as the owner of a token in `metadata`.

        `peer` and `author` are those of the client for which the call is made. With that
        client's `connection`, it has the connection's author, and counts as its load. Without
        `metadata` it is internal, as the steps of a Lock are.
        Flushes call `on_message(bytes)` for each response and finally `on_end(status, text)`.
        """
        cdef LocalCall call = LocalCall(self.accounts, on_message, on_end, peer)
        if connection is None:
            call.holder.set_peer(peer, author)
        else:
            call.holder.count_as(connection)
        cdef Stream *stream = call.start(self, path.encode(), call.holder.account)
        if stream != NULL:
            stream.user = user
            for name, value in (metadata or {}).items():
                key = name.lower().encode()
                if isinstance(value, bytes):
                    # Binary metadata is base64 on the wire, and `decode_metadata` expects that.
                    encoded = binascii.b2a_base64(value, newline=False)
                else:
                    encoded = str(value).encode("latin-1", "replace")
                self.call_input.on_metadata(stream, slice_of(key), slice_of(encoded))
            self.open_call(stream, is_internal=metadata is None)
        return call

    cdef Stream *new_local_stream(self, LocalClient client, Account *account) except NULL:
        cdef Stream *stream = self.new_stream(account)
        account.refs += 1
        self.local_clients[stream.call.number] = client
        return stream

    cdef int release_local(self, Stream *stream) except -1:
        cdef Account *account = stream.account
        self.abandon(stream)
        del self.local_clients[stream.call.number]
        self.release(stream)
        self.accounts.unref(account)
        return 0

    cdef int drain_local(self, Stream *stream) except -1:
        return (<LocalClient> self.local_clients[stream.call.number]).drain(stream)

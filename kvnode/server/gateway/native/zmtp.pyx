"""Checks the ZMTP frames of a native client before libzmq reads them.

ZMTP is ZeroMQ's wire protocol (RFC 37, and RFC 26 for CURVE). libzmq 4.3.5 trusts parts of its
input, so `ClientFrames` accepts only what a client of the native protocol needs. `RouterFrames`
follows libzmq's output. Neither does any I/O or keeps any input.

Each side first sends a greeting of 64 bytes:

    0   0xff, 8 bytes of padding, and an odd byte
    10  u8  major version, at least 3
    11  u8  minor version
    12  the mechanism, "NULL" or "CURVE", filled to 20 bytes with zeros
    32  32 bytes that libzmq ignores

Frames follow:

    0  u8                    flags: 1 = more frames follow, 2 = long size, 4 = command
    1  u8 or big-endian u64  the size of the body
       the body. That of a command starts with its name's length and its name.

Worked example, a heartbeat with a time to live of one second: `04 07 04 50494e47 000a`.

The client's handshake is the command READY, or with CURVE, HELLO and INITIATE. After that, only
messages and the heartbeats PING and PONG are allowed.

CURVE hides the flags and the command's name, so only the size tells a heartbeat from a message.
The holder of a key can therefore disguise one as the other, and the caller must bound both.
"""

from libc.string cimport memcmp

from kvnode._core.bytes.buf cimport kv_load_be64

from kvnode.base.errors import DecodeError

cdef enum:
    MORE = 1
    LONG = 2
    COMMAND = 4

    GREETING_BYTES = 64
    SIGNATURE_END_AT = 9
    VERSION_AT = 10
    MECHANISM_AT = 12
    MECHANISM_BYTES = 20

    # The sizes of bodies. Where metadata follows, it is not included.
    READY_BYTES = 6
    HELLO_BYTES = 200
    INITIATE_BYTES = 257
    ERROR_BYTES = 10  # libzmq's refusal of a key; WELCOME and READY are longer
    PING_BYTES = 7
    PONG_BYTES = 5

    METADATA_BYTES_MAX = 1024  # the socket's type and its routing id take at most 290
    CONTEXT_BYTES_MAX = 16  # may follow a PING, and returns in its PONG
    HEARTBEAT_BYTES_MAX = PING_BYTES + CONTEXT_BYTES_MAX  # a native message has at least 32
    CURVE_BYTES = 33  # what encryption adds to a body

cdef bytes NULL_MECHANISM = b"NULL".ljust(MECHANISM_BYTES, b"\0")
cdef bytes CURVE_MECHANISM = b"CURVE".ljust(MECHANISM_BYTES, b"\0")


cdef bint may_be_heartbeat(bint encrypted, uint64_t content) noexcept:
    """Returns whether `ClientFrames` has taken a message of this size for a heartbeat."""
    return encrypted and content <= HEARTBEAT_BYTES_MAX


cdef inline size_t header_size(uint8_t flags) noexcept:
    return HEADER_BYTES_MAX if flags & LONG else 2


cdef inline uint64_t body_size(const uint8_t *header) noexcept:
    return kv_load_be64(header + 1) if header[0] & LONG else header[1]


cdef inline int handshake_commands(bint encrypted) noexcept:
    """Returns how many commands each side sends in the handshake."""
    return 2 if encrypted else 1


cdef inline bint may_start_with(kv_slice body, bytes name) noexcept:
    """Returns whether `body` starts with `name`, as far as it has arrived."""
    return memcmp(body.p, <const char *> name, min(body.n, <size_t> len(name))) == 0


cdef inline bint may_be_command(
    kv_slice body, uint64_t size, bytes name, uint64_t least, uint64_t optional_max
) noexcept:
    """The same for a command of `least` bytes, which up to `optional_max` more may follow."""
    return least <= size <= least + optional_max and may_start_with(body, name)


cdef class ClientFrames:
    """The input of one connection. `encrypted` selects CURVE."""

    def __cinit__(self, bint encrypted, uint64_t message_bytes_max):
        self.encrypted = encrypted
        self.message_bytes_max = message_bytes_max

    def take(self, bytes data not None) -> tuple | None:
        """Checks the frame at the start of `data`. If it is whole, this advances to the next one,
        and returns (kind, size, content). For tests. Errors: DecodeError."""
        if not data:
            return None
        cdef Frame frame = self.check(data, len(data))
        if frame.size > <size_t> len(data):
            return None
        self.advance(frame)
        return frame.kind, frame.size, frame.content

    cdef Frame check(self, const uint8_t *p, size_t n) except *:
        """Checks the next frame, as far as it is within these n > 0 bytes.

        It may be passed on if its size is at most n. `advance` must then follow.
        Errors: DecodeError, whose text is a constant that completes "disconnected, because ...".
        """
        if self.greeting_bytes < GREETING_BYTES:
            return self.check_greeting(p, n)
        cdef uint8_t flags = p[0]
        if flags & ~(MORE | LONG | COMMAND) or (flags & MORE and flags & COMMAND):
            raise DecodeError("it sent a ZeroMQ frame with invalid flags")
        cdef size_t header = header_size(flags)
        if n < header:
            return Frame(MESSAGE, size=header, content=0)
        cdef uint64_t size = body_size(p)
        cdef kv_slice body = kv_slice(p + header, min(n - header, size))
        cdef Frame frame
        if self.commands < handshake_commands(self.encrypted):
            frame = self.check_handshake(flags, size, body)
        else:
            frame = self.check_traffic(flags, size, body)
        frame.size += header  # the checks have bounded the size, so this can't overflow
        return frame

    cdef void advance(self, Frame frame) noexcept:
        if frame.kind == GREETING:
            self.greeting_bytes += frame.size
        elif frame.kind == HANDSHAKE:
            self.commands += 1

    cdef Frame check_greeting(self, const uint8_t *p, size_t n) except *:
        """Accepts any part, because a libzmq client waits for the server's parts in between."""
        cdef const uint8_t *mechanism = CURVE_MECHANISM if self.encrypted else NULL_MECHANISM
        cdef size_t size = min(n, GREETING_BYTES - self.greeting_bytes)
        cdef size_t i, at
        for i in range(size):
            at = self.greeting_bytes + i
            if (at == 0 and p[i] != 0xff) or (at == SIGNATURE_END_AT and not p[i] & 1):
                raise DecodeError("it does not speak ZeroMQ's protocol, but used the native port")
            if at == VERSION_AT and p[i] < 3:
                raise DecodeError("it speaks a version of ZeroMQ's protocol before ZMTP 3")
            if MECHANISM_AT <= at < MECHANISM_AT + MECHANISM_BYTES:
                if p[i] != mechanism[at - MECHANISM_AT]:
                    raise DecodeError(
                        "it has no CURVE keys, which --zmq-key-file requires"
                        if self.encrypted
                        else "it uses CURVE or another mechanism, but --zmq-key-file is not set"
                    )
        return Frame(GREETING, size=size, content=0)

    cdef Frame check_handshake(self, uint8_t flags, uint64_t size, kv_slice body) except *:
        cdef bytes name = b"\5READY"
        cdef uint64_t least = READY_BYTES, metadata_max = METADATA_BYTES_MAX
        if self.encrypted and self.commands == 0:
            name, least, metadata_max = b"\5HELLO", HELLO_BYTES, 0
        elif self.encrypted:
            name, least = b"\10INITIATE", INITIATE_BYTES
        if not (flags & COMMAND and may_be_command(body, size, name, least, metadata_max)):
            raise DecodeError("its ZeroMQ handshake is invalid")
        return Frame(HANDSHAKE, size=size, content=size - least)

    cdef Frame check_traffic(self, uint8_t flags, uint64_t size, kv_slice body) except *:
        cdef uint64_t content = size
        if self.encrypted:
            # Anything shorter than a PING might be an incomplete one. A PONG may be shorter, but
            # the gateway never asks for one.
            if size < CURVE_BYTES + PING_BYTES or not may_start_with(body, b"\7MESSAGE"):
                raise DecodeError("it sent an encrypted ZeroMQ frame that is invalid or too short")
            content -= CURVE_BYTES
            if may_be_heartbeat(self.encrypted, content):
                return Frame(HEARTBEAT, size, content)
        if flags & COMMAND:
            if not (
                may_be_command(body, size, b"\4PING", PING_BYTES, CONTEXT_BYTES_MAX)
                or may_be_command(body, size, b"\4PONG", PONG_BYTES, CONTEXT_BYTES_MAX)
            ):
                raise DecodeError("it sent a ZeroMQ command that is not a valid heartbeat")
            return Frame(HEARTBEAT, size, content)
        if content > self.message_bytes_max:
            raise DecodeError("it sent more than its credit")
        return Frame(MESSAGE, size, content)


cdef class RouterFrames:
    """Counts the whole frames that libzmq has written to one connection."""

    def __cinit__(self, bint encrypted):
        self.encrypted = encrypted
        self.is_in_greeting = True
        self.left = GREETING_BYTES

    cpdef void scan(self, bytes data) noexcept:
        """Takes the next bytes of the output."""
        cdef const uint8_t *p = data
        cdef size_t n = len(data), at = 0, step
        while at < n:
            if self.left:
                step = min(n - at, self.left)
                at += step
                self.left -= step
                if self.left == 0 and not self.is_in_greeting:
                    self.count(body_size(self.header))
                continue
            self.is_in_greeting = False
            self.header[self.header_bytes] = p[at]
            self.header_bytes += 1
            at += 1
            if self.header_bytes == header_size(self.header[0]):
                self.header_bytes = 0
                self.left = body_size(self.header)  # the gateway sends no empty frame

    cdef void count(self, uint64_t size) noexcept:
        cdef uint64_t content = size - CURVE_BYTES if self.encrypted else size
        if self.commands < handshake_commands(self.encrypted):
            self.has_refused = size == ERROR_BYTES
            self.commands += not self.has_refused
        elif content <= HEARTBEAT_BYTES_MAX:
            self.pongs += 1
        else:
            self.message_bytes += content

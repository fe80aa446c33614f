"""Reads and writes messages of the native protocol (port 2382) in place.

`net/native.py` is the Python equivalent. `make data-rewrite` generates the marked section from
base/wire/protocol.py.
"""

from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t
from libc.string cimport memset

from kvnode._core.shared.codes cimport Code

# constants: begin
cdef enum:
    MAGIC = 0x314e564b
    HEADER_BYTES = 32
    ITEM_BYTES = 24
    RESPONSE_BYTES = 16

cdef enum:
    OP_HELLO = 1
    OP_HELLO_OK = 2
    OP_REQUESTS = 3
    OP_RESPONSES = 4
    OP_PING = 5
    OP_PONG = 6
    OP_GOODBYE = 7
    OP_ERROR = 8
    OP_CREDIT = 9
    OP_UNKNOWN = 10
    OP_CANCEL = 11
    OP_TAKEN = 12
    OP_LEAVING = 13
    OP_PIECE = 14
    OP_RECEIVING = 15
    OP_PROOF = 16

cdef enum:
    RESPONSE_EXECUTED = 0
    RESPONSE_REPEATED = 1
    RESPONSE_MORE = 2
    RESPONSE_PART = 4
    RESPONSE_FINAL = 8

cdef enum:
    PART_BYTES = 262144
    PIECE_BYTES = 16384
    HEARTBEAT_MS = 1000
    HELLO_MS = 5000
    SILENT_MS = 60000
    CREDIT_BYTES = 67108864
    PING_BYTES = 1024

cdef packed struct NativeHeader:
    uint32_t magic
    uint8_t opcode
    uint8_t flags
    uint16_t zero3
    uint32_t count
    uint32_t zero5
    uint64_t session
    uint64_t lowest

cdef packed struct Item:
    uint32_t id
    uint32_t size
    uint8_t kind
    uint8_t flags
    uint16_t zero4
    uint32_t window
    uint64_t sequence

cdef packed struct ResponseHead:
    uint32_t id
    uint32_t size
    uint8_t code
    uint8_t state
    uint16_t zero4
    uint32_t zero5
# constants: end


cdef inline const NativeHeader *read_header(const uint8_t *p, size_t n) noexcept nogil:
    """Returns the header, or NULL if this is not a native message."""
    cdef const NativeHeader *header = <const NativeHeader *>p
    return header if n >= HEADER_BYTES and header.magic == MAGIC else NULL


cdef inline uint8_t *write_header(uint8_t *dst, int opcode, uint32_t count) noexcept nogil:
    """Writes a message header and returns its end."""
    cdef NativeHeader *header = <NativeHeader *>dst
    memset(dst, 0, HEADER_BYTES)
    header.magic = MAGIC
    header.opcode = <uint8_t>opcode
    header.count = count
    return dst + HEADER_BYTES


cdef inline uint8_t *write_item(uint8_t *dst, uint32_t id, int kind, uint32_t size) noexcept nogil:
    """Writes the header of a request without a session and returns its end."""
    cdef Item *item = <Item *>dst
    memset(dst, 0, ITEM_BYTES)
    item.id = id
    item.size = size
    item.kind = <uint8_t>kind
    return dst + ITEM_BYTES


cdef inline void write_response(
    uint8_t *dst, uint32_t id, Code code, int state, size_t size
) noexcept nogil:
    """Writes the header of a response whose body has `size` bytes."""
    cdef ResponseHead *response = <ResponseHead *>dst
    memset(dst, 0, RESPONSE_BYTES)
    response.id = id
    response.size = <uint32_t>size
    response.code = <uint8_t>code
    response.state = <uint8_t>state

"""The envelope: batches of request groups, and their results. See envelope.pyx."""

from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_rd, kv_slice
from kvnode._core.shared.codes cimport Code, ItemStatus

cdef enum:
    ENVELOPE_FORMAT_FIRST = 2  # FORMAT_FIRST of base/versions
    ENVELOPE_VERSION = 1  # of a group's header
    ENVELOPE_HEAD_BYTES = 8  # batch head
    ENVELOPE_GROUP_BYTES = 80  # group header
    ENVELOPE_REQUEST_BYTES = 8  # request header
    RES_GROUP_BYTES = 24
    RES_REQUEST_BYTES = 8

    FLAG_CLIENT_SESSION = 1  # the group's session is a client's, not its gateway's
    ENVELOPE_GROUP_FLAGS = 1  # all known group flags
    ENVELOPE_REQUEST_FLAGS = 0  # all known request flags

    QUOTA_WITHOUT_ROOM = 1  # the smallest stored_max, because 0 means no quota

    STATE_EXECUTED = 0
    STATE_REPEATED = 1  # answered from the stored outcome
    STATE_REFUSED = 2  # nothing was executed or consumed; the group's code is the reason

cdef packed struct BatchHeader:
    uint8_t format, zero1
    uint16_t zero2
    uint32_t groups

# As it is encoded. Readers check it, and return a RequestGroup.
cdef packed struct GroupHeader:
    uint8_t version, flags
    uint16_t zero2
    uint32_t count, size, user
    uint64_t session, sequence, lowest, member, incarnation
    uint32_t slot, zero60
    uint64_t time_ms, stored_max

# A decoded group. The table in envelope.pyx explains the fields, and what 0 means in each.
cdef struct RequestGroup:
    uint8_t flags
    uint32_t count  # requests
    uint32_t user
    uint64_t session
    uint64_t sequence
    uint64_t lowest
    uint64_t member
    uint64_t incarnation
    uint32_t slot
    uint64_t time_ms
    uint64_t stored_max
    kv_slice body  # all requests: headers and bodies

cdef struct EnvelopeRequest:
    uint8_t kind
    uint8_t flags
    kv_slice author
    kv_slice body

cdef struct ResultGroup:
    uint32_t slot
    uint32_t count
    uint64_t incarnation
    uint8_t state  # STATE_*
    Code code  # for STATE_REFUSED
    kv_slice body  # all results: headers and bodies

cdef struct RequestResult:
    Code code
    uint8_t kind
    uint32_t work  # of the applier, in the units of shared/work
    kv_slice body

# --- batches ------------------------------------------------------------------------------------

cdef size_t envelope_begin_batch(kv_buf *buf, uint32_t groups, uint8_t format) noexcept nogil
cdef void envelope_set_groups(kv_buf *buf, size_t at, uint32_t groups) noexcept nogil
cdef size_t envelope_open_group(kv_buf *buf, const RequestGroup *group) noexcept nogil
cdef void envelope_add_request(
    kv_buf *buf, size_t group_at, const EnvelopeRequest *request
) noexcept nogil
cdef void envelope_put_request(kv_buf *buf, const EnvelopeRequest *request) noexcept nogil
cdef void envelope_fill_group(
    kv_buf *buf, size_t group_at, kv_slice requests, uint32_t count
) noexcept nogil

cdef inline uint8_t envelope_format(const uint8_t *batch) noexcept nogil:
    """Returns the format of a batch whose head envelope_read_head has accepted."""
    return (<const BatchHeader *>batch).format

cdef ItemStatus envelope_read_head(kv_rd *reader, uint32_t *left) noexcept nogil
cdef ItemStatus envelope_next_group(
    kv_rd *reader, uint32_t *left, RequestGroup *group
) noexcept nogil
cdef void envelope_requests(const RequestGroup *group, kv_rd *reader, uint32_t *left) noexcept nogil
cdef ItemStatus envelope_next_request(
    kv_rd *reader, uint32_t *left, EnvelopeRequest *request
) noexcept nogil
cdef ItemStatus envelope_check_batch(
    const uint8_t *p, size_t n, uint32_t *groups, uint64_t *requests
) noexcept nogil
cdef const GroupHeader *envelope_next_header(const uint8_t *p, size_t n, size_t *at) noexcept nogil
cdef Code envelope_code(ItemStatus status) noexcept nogil

# --- results ------------------------------------------------------------------------------------

cdef size_t res_open_group(
    kv_buf *buf, uint32_t slot, uint64_t incarnation, uint8_t state, Code code
) noexcept nogil
cdef size_t res_open(kv_buf *buf, size_t group_at, uint8_t kind) noexcept nogil
cdef void res_close(kv_buf *buf, size_t group_at, size_t open_at, Code code) noexcept nogil
cdef void res_set_work(kv_buf *buf, size_t open_at, uint64_t work) noexcept nogil
cdef void res_refuse_group(
    kv_buf *buf, uint32_t slot, uint64_t incarnation, uint32_t count, Code code
) noexcept nogil

cdef ItemStatus res_next_group(kv_rd *reader, ResultGroup *group) noexcept nogil
cdef void res_results(const ResultGroup *group, kv_rd *reader, uint32_t *left) noexcept nogil
cdef ItemStatus res_next(kv_rd *reader, uint32_t *left, RequestResult *result) noexcept nogil

"""Lets tests execute a Range, or only its sort, without a gateway or a state machine."""

from libc.stdint cimport int64_t
from libc.string cimport memset

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_free, kv_buf_init, kv_buf_trim
from kvnode._core.codec.kv_messages cimport RangeReq, RespHeader, decode_range
from kvnode._core.codec.request_checks cimport check_range
from kvnode._core.mvcc.go_sort cimport Sorter, go_sort
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.mvcc.ranges cimport RangeState, range_execute, range_free, range_init, range_step
from kvnode._core.mvcc.records cimport exists, must
from kvnode._core.shared.codes cimport CODE_COMPACTED, CODE_OK, Code
from kvnode._core.storage.store cimport STATUS_PAUSED, Status, txn_is_open
from kvnode._core.storage.store_txn cimport ReadTxn

from kvnode.base.errors import DiskError


cdef class SteppedRange:
    """Executes a Range in steps. The reader may be refreshed between them.

    If garbage collection passes `revision`, the Range ends with Code.COMPACTED.
    """

    cdef RangeReader reader
    cdef bytes body
    cdef RangeReq req
    cdef RangeState state
    cdef kv_buf out
    cdef readonly Code code
    cdef readonly bint done

    def __cinit__(self, RangeReader reader not None, bytes body not None, size_t items_bytes_max=0):
        cdef RespHeader header = RespHeader(cluster_id=0, member_id=0, revision=0, raft_term=0)
        self.reader = reader
        self.body = body
        self.code = decode_range(body, len(body), &self.req) or check_range(&self.req)
        if self.code == CODE_OK:
            self.code = range_init(
                &self.state,
                &self.req,
                <int64_t>reader.heads.revision,
                <int64_t>reader.heads.compacted,
                &header,
                &self.out,
            )
        self.state.items_bytes_max = items_bytes_max
        self.done = self.code != CODE_OK

    def __dealloc__(self):
        range_free(&self.state)
        kv_buf_free(&self.out)

    @property
    def revision(self):
        return self.state.revision

    def step(self, unsigned long long work_max, size_t bytes_max):
        """Runs one step. Returns True when the response is complete or `code` is set.

        work_max: units of about 100 ns. Errors: CorruptionError, DiskError, MemoryError.
        """
        cdef Status rc
        if self.done:
            return True
        if not txn_is_open(self.reader.txn):
            raise DiskError("the reader is closed")
        rc = range_step(
            &self.state,
            self.reader.txn,
            <int64_t>self.reader.heads.freed,
            work_max,
            bytes_max,
            &self.out,
        )
        if rc != STATUS_PAUSED and not exists(rc):
            self.code = CODE_COMPACTED
            self.out.n = 0
        self.done = rc != STATUS_PAUSED
        return self.done

    def take(self):
        """Returns the response bytes produced since the last call."""
        cdef bytes part = self.out.p[:self.out.n]
        kv_buf_trim(&self.out, 1 << 16)
        return part


def execute(
    ReadTxn txn not None,
    bytes body not None,
    long long current,
    long long compacted=0,
    long long floor=0,
):
    """Calls range_execute like the state machine. Returns (code, response without header)."""
    cdef RangeReq req
    cdef kv_buf out
    cdef Code code = decode_range(body, len(body), &req) or check_range(&req)
    if code != CODE_OK:
        return code, b""
    kv_buf_init(&out)
    try:
        must(
            range_execute(
                txn.txn,
                &req,
                current=current,
                compacted=compacted,
                floor=floor,
                header=NULL,
                gaps=NULL,
                bytes_max=0,
                out=&out,
                code=&code,
            )
        )
        return code, out.p[:out.n]
    finally:
        kv_buf_free(&out)


cdef bint pair_less(void *ctx, size_t i, size_t j) noexcept with gil:
    return (<list>ctx)[i][0] < (<list>ctx)[j][0]


cdef void pair_swap(void *ctx, size_t i, size_t j) noexcept with gil:
    pairs = <list>ctx
    pairs[i], pairs[j] = pairs[j], pairs[i]


def order(list values not None, bint descending=False):
    """Returns the positions of `values` in the order that sort.Sort would leave them in."""
    pairs = [(-value if descending else value, i) for i, value in enumerate(values)]
    cdef Sorter sorter
    memset(&sorter, 0, sizeof(Sorter))
    while go_sort(&sorter, <void *>pairs, len(pairs), pair_less, pair_swap, 0) == STATUS_PAUSED:
        pass
    kv_buf_free(&sorter.later)
    return [i for _, i in pairs]

"""Samples the keys of requests, for the prefixes and the hottest keys of `kvnode top`.

A counter for each key would cost every request a lookup, and memory without a bound. Here, a
request that is not sampled costs a subtraction.

Each request, each response to a read, and each KiB of either is one chance to be sampled. So a few
large lists are found among many small gets.

On average, one chance in `stride` is taken. The stride is 1 at the start of a period of a few
seconds, and doubles after each 256 samples. So a light load is counted exactly, and a heavy one
stays cheap. A get that is sampled at a stride of 64 has the weight 64: it stands for 64 gets.

The gaps are random. With a fixed gap of 64, a client that alternates between two keys would only
ever show one of them.

Invariants:
  1. A sample is weighted by the inverse of its probability, so sums of samples estimate the totals.
  2. The number of samples grows with the logarithm of the load: a million requests leave 3,000.
"""

from libc.math cimport ceil, log, pow

from kvnode._core.bytes.protobuf_fields cimport Fields, delimited_number, fields_of, next_field
from kvnode._core.bytes.slices cimport bytes_of
from kvnode._core.codec.field_numbers cimport *
from kvnode._core.shared.codes cimport *
from kvnode.server.gateway.metering.request_outline cimport count_fields, counts_as_write

cdef enum:
    SAMPLES_PER_STRIDE = 256  # then the stride doubles
    KEY_BYTES_MAX = 256


cdef class KeySampler:
    def __cinit__(self):
        self.start_period()

    def start_period(self) -> list:
        """Returns the list that gets the samples from now on.

        Each is (key, is_range, weight, reads, writes, bytes). The numbers are not weighted yet.
        """
        self.samples = []
        self.stride = self.chances_left = 1
        self.taken = 0
        return self.samples

    cdef int take(
        self, int kind, kv_slice body, uint64_t items, uint64_t size, int64_t n
    ) except -1:
        """Records a sample that had n chances, and chooses the next one."""
        # The probability that at least one of n chances is taken.
        cdef double probability = 1 - pow(1 - 1.0 / self.stride, n)
        cdef uint64_t writes = items if counts_as_write(kind, body) else 0
        key, is_range = self.any_key(kind, body)
        if key:
            self.samples.append((key, is_range, 1 / probability, items - writes, writes, size))
        self.taken += 1
        if self.taken % SAMPLES_PER_STRIDE == 0:
            self.stride *= 2
        # Draw the gap from a geometric distribution. That equals a draw for each chance, but needs
        # only one random number for each sample.
        cdef double fraction = (self.next_random() + 0.5) / pow(2, 32)
        self.chances_left = <int64_t> ceil(log(fraction) / log(1 - 1.0 / self.stride))
        return 0

    cdef uint64_t next_random(self) noexcept:
        """Returns 32 bits from Knuth's linear congruential generator."""
        self.random = self.random * 6364136223846793005ULL + 1442695040888963407ULL
        return self.random >> 32

    cdef kv_slice any_field(self, kv_slice message, uint32_t first, uint32_t last) noexcept:
        """Returns a random one of the fields with these numbers. It is empty if there is none."""
        cdef Fields fields = fields_of(message.p, message.n)
        cdef kv_slice chosen = kv_slice(message.p, 0)
        cdef uint64_t seen = 0
        while next_field(&fields):
            if first <= delimited_number(&fields) <= last:
                seen += 1
                # Reservoir sampling: the k-th field replaces the choice with probability 1 / k. So
                # one pass gives each field the same chance.
                if self.next_random() % seen == 0:
                    chosen = fields.data
        return chosen

    cdef tuple any_key(self, int kind, kv_slice body):
        """Returns one of a request's keys, or b"", and whether it starts a range."""
        cdef kv_slice key, operation
        if kind in (KIND_PUT_BATCH, KIND_PUBLISH, KIND_TXN_BATCH):  # they use the same field
            body = self.any_field(body, FIELD_PUT_BATCH_PUTS, FIELD_PUT_BATCH_PUTS)
            kind = KIND_TXN if kind == KIND_TXN_BATCH else KIND_PUT
        if kind == KIND_TXN:
            # Choose an operation of either branch. A nested Txn leaves `body` empty, so it has no
            # key.
            operation = self.any_field(body, FIELD_TXN_SUCCESS, FIELD_TXN_FAILURE)
            body = self.any_field(
                operation, FIELD_REQUEST_OP_REQUEST_RANGE, FIELD_REQUEST_OP_REQUEST_DELETE_RANGE
            )
            if count_fields(operation, FIELD_REQUEST_OP_REQUEST_PUT):
                kind = KIND_PUT
        elif kind == KIND_WATCH:
            body = self.any_field(body, FIELD_WATCH_CREATE_REQUEST, FIELD_WATCH_CREATE_REQUEST)
        elif kind not in (KIND_PUT, KIND_RANGE, KIND_RANGE_STREAM, KIND_DELETE_RANGE):
            return b"", False
        # All these messages number their key and its end as a Range does.
        key = self.any_field(body, FIELD_RANGE_KEY, FIELD_RANGE_KEY)
        key.n = min(key.n, <size_t> KEY_BYTES_MAX)
        # A put has its value under the field number of `range_end`.
        return bytes_of(key), kind != KIND_PUT and count_fields(body, FIELD_RANGE_RANGE_END) > 0

# distutils: language = c++
"""Reports slow reads and writes to responses/slow_log, which logs them.

Each request is offered here when it is answered. The same calls feed the request log
(`admission.request_reports`).

A caller first asks `try_take_report` whether either log wants the request. If so, it calls `note`
before it offers another request, because this object remembers only the last answer.

When a disk stalls, all requests are slow, and a line for each would flood the server log. So the
slow-request log collects a limited number of lines at a time. It calls `allow` to say how many more
it can take. While that is 0, slow requests are only counted.

Invariant: a fast success costs a few comparisons, with a time that its caller has anyway.
"""

from libc.stdint cimport INT64_MAX
from libc.string cimport memset

from kvnode._core.bytes.protobuf_fields cimport Fields, delimited_number, fields_of, next_field
from kvnode._core.bytes.slices cimport bytes_of
from kvnode._core.shared.meters cimport meter_now_ns
from kvnode.server.gateway.context.request_handle cimport (
    NO_WAIT,
    WAIT_EARLIER_WRITE,
    WAIT_ESTIMATE,
    WAIT_RANGE_SCANS,
    WAIT_UNREAD_OUTPUT,
    WAIT_WRITE_WINDOW,
)
from kvnode.server.gateway.memory.accounts cimport Account, client_of

from kvnode.base import codes

cdef enum:
    NUMBERS = 65  # a Compare's range_end has the number 64
    FIELDS_MAX = 200_000

cdef dict WAIT_NAMES = {
    NO_WAIT: "",
    WAIT_EARLIER_WRITE: "earlier-write",
    WAIT_ESTIMATE: "memory-estimate",
    WAIT_WRITE_WINDOW: "write-window",
    WAIT_RANGE_SCANS: "range-scans",
    WAIT_UNREAD_OUTPUT: "unread-output",
}


def outline(message):
    """Returns {number: (count, first, last)} for the fields that hold bytes or messages.

    A log line shows no more of a request than this, so a large one need not be decoded.
    `message` is a memoryview, and so are `first` and `last`. It looks at FIELDS_MAX fields.
    """
    cdef const unsigned char[::1] data = message
    if data.shape[0] == 0:
        return {}
    cdef const unsigned char *start = &data[0]
    cdef Fields fields = fields_of(start, data.shape[0])
    cdef size_t counts[NUMBERS]
    cdef kv_slice first[NUMBERS]
    cdef kv_slice last[NUMBERS]
    cdef size_t number, seen = 0
    memset(counts, 0, sizeof(counts))
    while seen < FIELDS_MAX and next_field(&fields):
        seen += 1
        # Fields without bytes or a message are counted under the number 0, which the result leaves
        # out.
        number = delimited_number(&fields)
        if number < NUMBERS:
            if counts[number] == 0:
                first[number] = fields.data
            last[number] = fields.data
            counts[number] += 1
    return {
        number: (
            counts[number],
            message[first[number].p - start :][: first[number].n],
            message[last[number].p - start :][: last[number].n],
        )
        for number in range(1, NUMBERS)
        if counts[number]
    }


cdef class SlowRequests:
    """Selects a gateway's requests for both logs. None counts as slow until `start` is called."""

    def __cinit__(self, MemoryAccounts accounts not None):
        self.accounts = accounts
        self.threshold_ns = INT64_MAX
        self.reports = RequestReports()

    def allow(self, uint64_t count) -> None:
        """Sets how many more requests are reported. At 0, slow requests are only counted."""
        self.room = count

    def take_missed(self) -> int:
        """Returns how many slow requests were not reported since the last call."""
        missed, self.missed = self.missed, 0
        return missed

    def start(self, uint64_t threshold_us, report not None) -> None:
        """Calls report(kind, body, code, response bytes, client, times, reason) while `room` lasts.

        client: (user, author, address).
        times: when it arrived, was queued, was started and ended, in monotonic microseconds.
        reason: the name of the last WaitReason that delayed a write, or "".
        """
        self.threshold_ns = min(threshold_us, INT64_MAX // 1000) * 1000
        self.report = report

    cdef bint try_take_lines(self, const RequestHandle *ref, Code code, uint64_t now_ns) except -1:
        self.for_slow_log = self.is_slow(ref, now_ns)
        if self.for_slow_log and self.room == 0:
            self.for_slow_log = False
            self.missed += 1
        cdef bint failed = code != CODE_OK
        self.for_request_log = self.reports.may_want(failed) and self.reports.log.try_take_line(
            codes.Code(code).name, client_of(self.accounts.of(ref), ref.user)
        )
        return self.for_slow_log or self.for_request_log

    cdef int note_refusal(
        self, const RequestHandle *ref, int kind, kv_slice body, Code code
    ) except -1:
        """Reports a request that is refused before it is proposed or queued."""
        if ref.arrived_us == 0:
            return 0  # it is the node's own, or its stream reports it
        return self.reports.report(self.accounts.of(ref), ref.user, kind, body, code)

    cdef int note(
        self,
        const RequestHandle *ref,
        int kind,
        kv_slice body,
        Code code,
        uint64_t response_bytes,
        uint64_t queued_ns,
        uint64_t started_ns,
    ) except -1:
        """Reports a request that has ended, and that was proposed or queued at `queued_ns`.

        A read began at `started_ns`. A write passes NO_START.
        """
        cdef Account *account = self.accounts.of(ref)
        cdef uint64_t ended_us = meter_now_ns() // 1000
        # `queued_ns` belongs to a whole proposal or set of reads, and may precede this request's
        # arrival. The log reports the time from start to end as "reading". A write has no such
        # time, so it passes NO_START, and its start is set to its end.
        times = (
            ref.arrived_us,
            max(ref.arrived_us, queued_ns // 1000),
            ended_us if started_ns == NO_START else started_ns // 1000,
            ended_us,
        )
        request = bytes_of(body)
        client = client_of(account, ref.user)
        if self.for_slow_log:
            reason = WAIT_NAMES[ref.wait_reason]
            self.report(kind, request, code, response_bytes, client, times, reason)
        if self.for_request_log:
            took_us = ended_us - ref.arrived_us
            self.reports.log.add_request(kind, request, code, client, response_bytes, took_us)
        return 0

# distutils: language = c++
"""Passes ended requests to responses/request_log, which selects and logs them.

Invariants:
  1. A request that succeeds costs no Python call, unless the log wants every request.
  2. A request's body is copied only if the request is logged.
"""

from kvnode._core.bytes.slices cimport bytes_of
from kvnode._core.shared.codes cimport CODE_OK
from kvnode.server.gateway.memory.accounts cimport client_of

from kvnode.base import codes
from kvnode.base.codes import STATUS, Grpc

CODE_OF_TEXT = {text.encode(): code for code, (_, text) in STATUS.items() if text}
TOO_LARGE_TEXT = b"grpc: received message "  # then "larger than max", or "after decompression"


cdef str name_of_outcome(int status, bytes text):
    """Returns the name of the Code with this text, or else that of the gRPC status."""
    if text.startswith(TOO_LARGE_TEXT):
        return codes.Code.REQUEST_TOO_LARGE.name
    return (CODE_OF_TEXT.get(text) or Grpc(status)).name


cdef class RequestReports:
    """It reports nothing until `start` is called."""

    def start(self, log not None, bint wants_all) -> None:
        """Offers the requests that fail to a RequestLog. With `wants_all`, it offers the others."""
        self.log = log
        self.wants_all = wants_all

    cdef int report(
        self, Account *account, uint32_t user, int kind, kv_slice body, Code code
    ) except -1:
        """Reports a request that is answered at once with this Code."""
        if self.may_want(failed=code != CODE_OK):
            client = client_of(account, user)
            if self.log.try_take_line(codes.Code(code).name, client):
                self.log.add_request(kind, bytes_of(body), code, client)
        return 0

    cdef int report_call(
        self, Account *account, uint32_t user, str path, int status, bytes text, uint64_t took_us
    ) except -1:
        """Reports a gRPC call whose request is no longer known."""
        if self.may_want(failed=len(text) != 0):
            self.log.on_call(path, name_of_outcome(status, text), client_of(account, user), took_us)
        return 0

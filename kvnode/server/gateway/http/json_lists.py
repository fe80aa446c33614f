"""Serves a JSON Range over many keys, which is called a *list* here.

Its response must be one HTTP chunk (see `json_call`), and a chunk starts with its size. But a list
may not fit into memory. So it is read twice, each time by one RangeStream (`_Pass`). The first pass
measures its JSON, and the second sends it. A short list is sent after the first pass.

Invariants:
  1. Only the current part of a list is in memory, and it is charged to the client.
  2. Both passes read the same revision. The summary, which is every field except the keys, comes
     from the first.
  3. If that revision is compacted before the second pass begins, a plain Range is executed instead.
     Its response is fully buffered, like that of any other unary call.
"""

from kvnode._core.mvcc.range_reader import is_filtered
from kvnode._core.mvcc.revision_set import RevisionSet
from kvnode._core.shared.connection_errors import log
from kvnode.base.codes import Grpc
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.handlers.errors import Refused
from kvnode.server.gateway.http import json_encoder
from kvnode.server.gateway.http.exchange import COPIES, Steps
from kvnode.server.gateway.http.json_call import SHORT_BYTES, JsonCall
from kvnode.server.gateway.http.json_encoder import JsonEncoder, nested_message, split_message
from kvnode.server.gateway.http.json_schema import table_of

SMALL_LIMIT = 10
"""A Range that is limited to this many keys is not streamed."""

_RESPONSE = table_of(rpcpb.RangeResponse.DESCRIPTOR)
_RANGE_RESPONSE_FIELD = rpcpb.RangeStreamResponse.DESCRIPTOR.fields_by_name["range_response"].number
_HEADER_FIELD = rpcpb.RangeResponse.DESCRIPTOR.fields_by_name["header"].number
_KEYS_FIELD = rpcpb.RangeResponse.DESCRIPTOR.fields_by_name["kvs"].number
# What surrounds the keys in the JSON of a RangeResponse that has nothing else.
_KEYS_START, _KEYS_END = b'{"kvs":[', b"]}"


def may_be_large(encoded: bytes) -> bool:
    """Return whether a Range may return many keys and uses only options that RangeStream has."""
    request = rpcpb.RangeRequest.FromString(encoded)
    is_small = not request.range_end or request.count_only or 0 < request.limit <= SMALL_LIMIT
    sorts = request.sort_order or request.sort_target
    return not (is_small or sorts or is_filtered(encoded))


class _Pass:
    """One RangeStream, read in parts. Each is an encoded RangeResponse.

    Only the last part has a header and the other fields, and only the last may have no keys.
    """

    def __init__(self, call: JsonCall, request: bytes) -> None:
        self.call = call
        self.stamped = RevisionSet() if rpcpb.RangeRequest.FromString(request).stamps else None
        self.charged_bytes = 0
        self.is_done = False
        call.open_with("/etcdserverpb.KV/RangeStream", request)

    def read_part(self) -> Steps[bytes]:
        """Return the next part. Raises Refused.

        The first messages have few keys, so they are merged until they exceed SHORT_BYTES.
        """
        exchange = self.call.exchange
        exchange.charge(-self.charged_bytes)
        self.charged_bytes = 0
        part = yield from self._receive()
        while not self.is_done and len(part) <= SHORT_BYTES:
            # The call charges only for its latest message.
            exchange.charge(COPIES * len(part) - self.charged_bytes)
            self.charged_bytes = COPIES * len(part)
            part += yield from self._receive()  # this merges two encoded messages
        return part

    def _receive(self) -> Steps[bytes]:
        message = yield from self.call.receive(may_block=True)
        assert message is not None, "a RangeStream has ended without its last message"
        response = nested_message(message, _RANGE_RESPONSE_FIELD) or b""
        self.is_done = nested_message(response, _HEADER_FIELD) is not None
        if self.stamped is not None:
            return self._without_repeated_stamps(response, self.stamped)
        return response

    def _without_repeated_stamps(self, encoded: bytes, stamped: RevisionSet) -> bytes:
        """Remove the stamps that an earlier message had. The growth of `stamped` is charged."""
        charged = stamped.memory_bytes
        response = rpcpb.RangeResponse.FromString(encoded)
        for kv in response.kvs:
            if kv.HasField("stamp") and not stamped.add(kv.mod_revision):
                kv.ClearField("stamp")
        self.call.exchange.charge(stamped.memory_bytes - charged)
        return response.SerializeToString()

    def close(self) -> None:
        """Refund what it has charged."""
        stamped_bytes = 0 if self.stamped is None else self.stamped.memory_bytes
        self.call.exchange.charge(-self.charged_bytes - stamped_bytes)


def serve_list(call: JsonCall, request: bytes) -> Steps[None]:
    """Respond to a Range that `may_be_large`. Raises Refused only before the response starts."""
    first_pass = _Pass(call, request)
    part = yield from first_pass.read_part()
    if first_pass.is_done:
        yield from call.respond(_RESPONSE, part)
        return
    keys_bytes = -len(b",")  # no comma precedes the first key
    while not first_pass.is_done:
        keys_bytes += yield from _measure_keys(call, part)
        del part
        part = yield from first_pass.read_part()
    part, other_fields = split_message(part, _KEYS_FIELD)
    summary = rpcpb.RangeResponse.FromString(other_fields)
    keys_bytes += yield from _measure_keys(call, part)
    first_pass.close()
    del part, first_pass
    try:
        yield from _send(call, _at_same_revision(request, summary), summary, keys_bytes)
    except Refused as refused:
        if call.has_started:
            # It is too late for a status, so the client sees a truncated response.
            if refused.status != Grpc.CANCELLED:
                log.warning("a range over HTTP was interrupted: %s", refused.text)
        elif refused.status == Grpc.OUT_OF_RANGE:  # invariant 3
            yield from call.reset()
            call.open_with("/etcdserverpb.KV/Range", request)
            yield from call.respond(_RESPONSE, (yield from call.receive(may_block=False)) or b"")
        else:
            raise


def _at_same_revision(encoded: bytes, summary: rpcpb.RangeResponse) -> bytes:
    """Return the request for the second pass."""
    request = rpcpb.RangeRequest.FromString(encoded)
    if request.revision <= 0:
        # The summary names a revision of its own only if the request has a time.
        request.revision = summary.revision or summary.header.revision
    request.time_ms = 0
    request.serializable = True  # this member has the revision, so it needs no quorum
    return request.SerializeToString()


def _measure_keys(call: JsonCall, keys: bytes) -> Steps[int]:
    """Return the size of the keys in JSON, with a comma before each."""
    if not keys:
        return 0
    size = yield from call.measure(JsonEncoder(_RESPONSE, keys))
    return len(b",") + size - len(_KEYS_START) - len(_KEYS_END)


def _send(
    call: JsonCall, request: bytes, summary: rpcpb.RangeResponse, keys_bytes: int
) -> Steps[None]:
    """Run the second pass, and send the whole response. Raises Refused."""
    summary.kvs.add()  # an empty key marks the place of the real ones among the other fields
    before, after = json_encoder.encode(_RESPONSE, summary.SerializeToString()).split(b"{}")
    yield from call.reset()
    second_pass = _Pass(call, request)
    call.begin_chunk(len(before) + keys_bytes + len(after))
    while not second_pass.is_done:
        part = yield from second_pass.read_part()
        if second_pass.is_done:
            part, _ = split_message(part, _KEYS_FIELD)
        yield from _write_keys(call, part, prefix=b"," if call.has_started else before)
        del part
    call.write_piece(after, is_last=True)
    yield from call.end()


def _write_keys(call: JsonCall, keys: bytes, prefix: bytes) -> Steps[None]:
    """Add the keys of a RangeResponse to the chunk, after `prefix`. Raises Refused."""
    if not keys:
        return
    encoder = JsonEncoder(_RESPONSE, keys)
    piece = prefix + next(encoder).removeprefix(_KEYS_START)
    while not encoder.done:
        call.write_piece(piece, is_last=False)
        yield from call.wait_turn()
        piece = next(encoder)
    call.write_piece(piece.removesuffix(_KEYS_END), is_last=False)

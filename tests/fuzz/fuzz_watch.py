"""Fuzzes WatchRequest: it must decode as in protobuf or be MALFORMED, and never crash the hub."""

from google.protobuf.message import DecodeError

from kvnode.base.codes import Code
from kvnode.proto import rpc_pb2
from tests.ext import codec_probe
from tests.support.in_memory.watching import Site

KINDS = {None: 0, "create_request": 1, "cancel_request": 2, "progress_request": 3}


def expected(data: bytes) -> tuple[int, dict[str, bytes | int | bool]] | None:
    """Returns the kind and fields that protobuf decodes, or None if it rejects `data`."""
    try:
        request = rpc_pb2.WatchRequest.FromString(data)
    except DecodeError:
        return None
    kind = KINDS[request.WhichOneof("request_union")]
    if kind == 1:
        c = request.create_request
        return kind, {
            "key": c.key,
            "range_end": c.range_end,
            "start_revision": c.start_revision,
            "progress_notify": c.progress_notify,
            "noput": 0 in c.filters,
            "nodelete": 1 in c.filters,
            "prev_kv": c.prev_kv,
            "watch_id": c.watch_id,
            "fragment": c.fragment,
            "stamps": c.stamps,
            "metadata": c.metadata,
        }
    return kind, {"watch_id": request.cancel_request.watch_id} if kind == 2 else {}


def fuzz(data: bytes) -> None:
    code, kind, fields = codec_probe.decode_watch(data)
    want = expected(data)
    assert code in (Code.OK, Code.MALFORMED)
    if code == Code.OK:
        assert want == (kind, fields), (data, want, kind, fields)
    site = Site(limit=1000)
    site.write((b"a", b"1"))
    handle = site.calls.open(site.watches)
    site.calls.message(handle, data)
    site.calls.message(handle, data)
    site.settle()
    ended = site.calls.status(handle)
    assert (ended is not None) == (code == Code.MALFORMED)
    for body in site.calls.take(handle):
        rpc_pb2.WatchResponse.FromString(body)

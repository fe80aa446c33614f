"""Fuzzes the request codec, which must agree with the reference implementation and never raise.

The first byte chooses the kind.
"""

from kvnode.base.codes import Code, Kind
from tests.ext import codec_probe
from tests.oracle import kv_messages as oracle

KINDS = list(Kind)


def fuzz(data: bytes) -> None:
    if not data:
        return
    kind, body = KINDS[data[0] % len(KINDS)], data[1:]
    code, fields = codec_probe.decode(kind, body)
    checked = codec_probe.check(kind, body)
    assert code in (Code.OK, checked), (kind, body, code, checked)
    expected, expected_fields = oracle.decode(kind, body)
    # If a body has both faults, either may be reported.
    if code in (Code.MALFORMED, Code.NESTED_TOO_DEEP):
        assert expected in (Code.MALFORMED, Code.NESTED_TOO_DEEP)
    else:
        assert (code, fields) == (expected, expected_fields)
        assert checked == oracle.check(kind, body)
    codec_probe.decode_keyvalue(body)

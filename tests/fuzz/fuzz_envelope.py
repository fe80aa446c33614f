"""Fuzzes the batch and result parsers, which must agree with the reference implementation.

The first byte selects the parser.
"""

from collections.abc import Callable
from typing import Any

from kvnode._core.codec import envelope
from kvnode.base.errors import DecodeError
from kvnode.net.frames import ENTRY
from tests.ext import codec_probe
from tests.oracle import envelope as oracle
from tests.support.in_memory.state_machine import LogMaker, encode_entry


def outcome(parse: Callable[[bytes], Any], data: bytes) -> Any:
    try:
        return parse(data)
    except DecodeError:
        return None


def seeds() -> list[bytes]:
    maker = LogMaker(5, big=False)
    return [b"\0" + encode_entry(1, 1, maker.entry())[ENTRY.size :] for _ in range(20)]


def fuzz(data: bytes) -> None:
    if not data:
        return
    body = data[1:]
    if data[0] & 1:
        results = outcome(codec_probe.parse_results, body)
        assert results == outcome(oracle.parse_results, body)
        if results is not None:
            assert codec_probe.build_results(results) == body
        return
    groups = outcome(codec_probe.parse_batch, body)
    assert groups == outcome(oracle.parse_batch, body)
    if groups is not None:
        # Only the reference can give the requests of one group different authors.
        mixed = any(isinstance(g.get("author"), list) for g in groups)
        built = oracle.build_batch(groups) if mixed else envelope.build_batch(groups)
        assert built[1:] == body[1:]  # the format byte may differ
        requests = sum(len(g["requests"]) for g in groups)
        assert codec_probe.check_batch(body) == (len(groups), requests)
    outcome(lambda part: envelope.merge([part, part]), body)

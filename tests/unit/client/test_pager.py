"""A page that is too large for a response is read again with fewer keys."""

from types import SimpleNamespace

import pytest

from kvnode.base.codes import Code, Grpc
from kvnode.base.errors import RequestError
from kvnode.client.reads.pages import Pager

RESPONSE_BYTES = 10_000
REFUSALS = [
    RequestError(Code.REQUEST_TOO_LARGE),
    RequestError.of_grpc(Grpc.RESOURCE_EXHAUSTED, "received message larger than max"),
]


def read_all(sizes: list[int], refusal: RequestError) -> list[int]:
    stored = [
        SimpleNamespace(key=b"%04d" % number, value=bytes(size), stamp=None)
        for number, size in enumerate(sizes)
    ]

    def read(start: bytes, _end: bytes, limit: int) -> SimpleNamespace:
        rest = [kv for kv in stored if kv.key >= start]
        if sum(len(kv.value) for kv in rest[:limit]) > RESPONSE_BYTES:
            raise refusal
        return SimpleNamespace(kvs=rest[:limit], more=len(rest) > limit)

    return [len(kv.value) for page in Pager(read).pages(b"0", b":") for kv in page]


@pytest.mark.parametrize("refusal", REFUSALS, ids=["native", "grpc"])
@pytest.mark.parametrize("large", [RESPONSE_BYTES // 50, RESPONSE_BYTES])
def test_large_values_after_small_ones(large: int, refusal: RequestError) -> None:
    sizes = [1] * 200 + [large] * 100
    assert read_all(sizes, refusal) == sizes


@pytest.mark.parametrize("refusal", REFUSALS, ids=["native", "grpc"])
def test_one_value_that_fits_no_response(refusal: RequestError) -> None:
    with pytest.raises(RequestError):
        read_all([1, RESPONSE_BYTES + 1], refusal)

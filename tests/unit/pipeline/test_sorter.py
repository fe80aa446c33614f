"""The external merge sort, against a dict."""

from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from kvnode.pipeline import sorter
from kvnode.pipeline.source.contents import Record

# These keys share starts, differ only after their abbreviations, and end with zeros.
KEYS = st.lists(st.sampled_from([b"\0", b"a", b"\xff", b"12345678"]), max_size=4).map(b"".join)
BATCHES = st.lists(st.lists(st.tuples(KEYS, st.binary(max_size=60)), max_size=12), max_size=12)


@given(BATCHES, st.sampled_from([0, 300, 10_000]), st.sampled_from([1, 100, 10_000]))
def test_each_key_gets_its_values_in_the_order_of_arrival(batches, run_bytes, block_bytes):
    def join(earlier, later):
        return Record(earlier.key, earlier.value + later.value, 0, 0, 0)

    expected = {}
    calls = []
    sizes = dict.fromkeys(["_BLOCK_BYTES", "PIPELINE_PAGE_BYTES"], block_bytes)
    with patch.multiple(sorter, PIPELINE_RUN_BYTES=run_bytes, **sizes):
        records = sorter.Sorter(Record, lambda *call: calls.append(call), join)
        for batch in batches:
            records.add([Record(key, value, 0, 0, 0) for key, value in batch])
            for key, value in batch:
                expected[key] = expected.get(key, b"") + value
        result = records.finish()
    assert [(record.key, record.value) for record in result] == sorted(expected.items())
    assert result.item_count == len(expected) and all(result.pages())
    assert not expected or calls[-1][1] == calls[-1][2]

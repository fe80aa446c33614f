"""What a notebook shows of a result stays short, however large the result is."""

from pprint import pformat

from kvnode import pipeline
from kvnode.base.text.short_repr import short_repr
from kvnode.client.results import RESULTS, Result, TxnResult
from tests.unit.client.filled_mirror import filled_mirror, key_value

LONG = key_value("/" * 100_000, "v" * 100_000)


def test_a_string_is_cut_after_200_bytes_or_characters() -> None:
    for start, unit in (b"\xff" * 200, "bytes"), ("ä" * 200, "characters"):
        assert short_repr(start) == repr(start)
        assert short_repr(start + start[:1]) == f"{start!r}... (201 {unit})"


def test_a_list_is_cut_after_1000_characters() -> None:
    ten = ["x" * 100] * 10
    for whole in [], {}, {b"a": [(1, 2)]}, ten:
        assert short_repr(whole) == repr(whole)
    assert short_repr([*ten, ""]) == f"{repr(ten)[:-1]}, ... and 1 more]"


def test_every_list_and_value_of_a_response_is_shortened() -> None:
    for kind in set(RESULTS.values()):
        for name in kind._types:
            for large in [LONG] * 100, LONG.value:
                result = kind.decode(b"")
                setattr(result, name, large)
                assert len(repr(result)) < 2000, (kind, name)


def test_nested_transactions_do_not_multiply_the_size() -> None:
    result: Result = LONG
    for _ in range(5):
        result = TxnResult(header=None, succeeded=True, responses=[result] * 4)
    assert len(repr(result)) < 2000


def test_a_mirror_and_its_copies() -> None:
    mirror = filled_mirror("/", {f"/{number}": "v" * 3000 for number in range(1000)})
    assert "len=1000: {b'/0': b'vvv" in repr(mirror)
    for large in mirror, mirror.copy(), mirror.keys(), mirror.values(), mirror.items():
        assert len(pformat(large)) < 2000


def test_the_reports_of_a_pipeline() -> None:
    size = pipeline.Size(b"/a")
    lists = dict.fromkeys(["folders", "largest", "most_written"], [size] * 1000)
    for large in (
        pipeline.History([pipeline.Revision(revision=1)] * 1000, compacted=0),
        pipeline.Usage(revision=1, compacted=0, total=size, folder_count=1000, **lists),
        pipeline.validate({f"key{number}": "" for number in range(1000)}),
    ):
        assert len(pformat(large)) < 4000

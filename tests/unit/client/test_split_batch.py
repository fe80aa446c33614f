"""`put_batch` splits long input. The server here answers late, and in any order."""

import asyncio
import copy
import random
from itertools import count

import pytest

from kvnode import PartialBatchError, RequestError, UnavailableError, UncertainError
from kvnode._core.codec.messages import decode_fields
from kvnode.base import limits
from kvnode.base.codes import Code, Kind
from kvnode.base.progress import no_progress
from kvnode.client.links.link import CreditExceeded
from kvnode.client.operations.split_batch import write_pairs
from kvnode.client.result_base import encode
from kvnode.client.results import BatchResult, Header, Refusal


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(limits, "BATCH_PUTS_MAX", 30)
    monkeypatch.setattr(limits, "BATCH_BYTES_MAX", 1000)
    monkeypatch.setattr(limits, "BATCH_PART_PUTS", 10)
    monkeypatch.setattr(limits, "BATCH_PART_BYTES", 100)


class Server:
    def __init__(self, errors=None, seed=0, credit=10_000):
        self.errors = errors or {}  # by a key of the request
        self.credit = credit
        self.keys = {}
        self.requests = []
        self.revision = 1
        self.open = self.open_max = 0
        self._random = random.Random(seed)

    async def send(self, kind, body):
        if len(body) > self.credit:
            raise CreditExceeded(Code.REQUEST_TOO_LARGE)
        puts = [dict(decode_fields(put)) for _, put in decode_fields(body)]
        self.requests.append((kind, len(puts)))
        self.open += 1
        self.open_max = max(self.open, self.open_max)
        try:
            for _ in range(self._random.randrange(5, 40)):
                await asyncio.sleep(0)
        finally:
            self.open -= 1
        for put in puts:
            if put.get(1) in self.errors:
                raise self.errors[put[1]]
        valid = [put for put in puts if 1 in put]
        self.keys.update((put[1], put.get(2, b"")) for put in valid)
        self.revision += len(valid)
        empty = [index for index, put in enumerate(puts) if 1 not in put]
        return encode(
            BatchResult(
                header=Header(cluster_id=1, member_id=1, revision=self.revision, raft_term=1),
                refused=[Refusal(index=index, code=Code.EMPTY_KEY) for index in empty],
                first_revision=self.revision - len(valid) + 1 if valid else 0,
                last_revision=self.revision if valid else 0,
                applied=len(valid),
            )
        )

    def start(self, pairs, one_revision=False, progress=no_progress):
        return write_pairs(pairs, one_revision, progress, self.send, lambda work: work())

    def put_batch(self, *args, **options):
        return asyncio.run(self.start(*args, **options))


def numbered(size):
    return [(str(number), "v") for number in range(size)]


def positions(ranges):
    return {position for one in ranges for position in one}


@pytest.mark.parametrize(
    ("pairs", "sizes"),
    [
        ([], [0]),
        (numbered(30), [30]),
        (numbered(31), [10, 10, 10, 1]),
        ([("a", bytes(490)), ("b", bytes(492))], [2]),
        ([("a", bytes(490)), ("b", bytes(493))], [1, 1]),
    ],
)
def test_only_input_above_one_request_is_split(pairs, sizes):
    server = Server()
    assert server.put_batch(iter(pairs)).applied == len(pairs)
    assert server.requests == [(Kind.PUT_BATCH, size) for size in sizes]


def test_a_node_with_little_credit_gets_parts():
    assert Server(credit=150).put_batch(numbered(30)).applied == 30
    with pytest.raises(RequestError, match="too large"):
        Server(credit=150).put_batch(numbered(30), one_revision=True)


def test_the_result_covers_the_whole_input():
    pairs = numbered(200)
    pairs[3] = pairs[177] = ("", "v")
    server = Server()
    result = server.put_batch(pairs)
    assert [refusal.index for refusal in result.refused] == [3, 177]
    assert (result.applied, result.first_revision, result.last_revision) == (198, 2, 199)
    assert result.revision == 199
    assert server.open_max == limits.BATCH_REQUESTS_MAX


@pytest.mark.parametrize("seed", range(20))
def test_a_repeated_key_ends_with_its_last_value(seed):
    keys = random.Random(seed).choices(range(400), k=300)
    pairs = [(b"%d" % key, b"%d" % number) for number, key in enumerate(keys)]
    server = Server(seed=seed)
    server.put_batch(pairs)
    assert server.keys == dict(pairs)


def test_the_input_is_read_only_a_few_parts_ahead():
    server = Server()

    def pairs():
        for number in range(1000):
            assert number - len(server.keys) <= 10 * (limits.BATCH_REQUESTS_MAX + 1)
            yield str(number), ""

    assert server.put_batch(pairs()).applied == 1000


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(
    "cause", [RequestError(Code.NO_SPACE), UnavailableError("late"), UncertainError("lost")]
)
def test_the_error_tells_the_outcome_of_each_pair(cause, seed):
    pairs = numbered(500)
    pairs[12] = ("", "v")
    server = Server({b"105": cause}, seed)
    with pytest.raises(PartialBatchError) as raised:
        server.put_batch(pairs)
    error = copy.deepcopy(raised.value)
    is_uncertain = isinstance(cause, UncertainError)
    assert raised.value.__cause__ is cause and isinstance(error, UncertainError) == is_uncertain
    assert positions(error.stored) == set(map(int, server.keys))
    assert error.unknown == ([range(100, 110)] if is_uncertain else [])
    assert "Stored: positions 0 to 11, 13 to 99" in str(error)
    assert len(server.requests) <= 10 + limits.BATCH_REQUESTS_MAX


def test_an_error_before_any_write_keeps_its_class():
    errors = {key.encode(): UnavailableError("late") for key, _ in numbered(100)}
    with pytest.raises(UnavailableError):
        Server(errors).put_batch(numbered(100))


@pytest.mark.parametrize(
    ("pair", "kind"),
    [(("a", 1), TypeError), ("ab", TypeError), (("a",), TypeError), (("\ud800", ""), ValueError)],
)
def test_a_bad_pair_is_named(pair, kind):
    server = Server()
    with pytest.raises(kind, match="position 29 "):
        server.put_batch([*numbered(29), pair])
    assert not server.requests
    with pytest.raises(PartialBatchError, match="position 75 ") as raised:
        server.put_batch([*numbered(75), pair])
    assert (raised.value.stored, len(server.keys)) == ([range(70)], 70)


def test_a_pair_that_is_too_large_is_named():
    pairs = numbered(100)
    pairs[57] = ("large", "v" * 50)
    with pytest.raises(PartialBatchError, match="largest pair is at position 57,"):
        Server({b"large": RequestError(Code.REQUEST_TOO_LARGE)}).put_batch(pairs)


def test_one_revision_is_never_split():
    server = Server()
    with pytest.raises(RequestError, match="without one_revision"):
        server.put_batch(((str(number), "") for number in count()), one_revision=True)
    server.put_batch(numbered(30), one_revision=True)
    assert server.requests == [(Kind.PUBLISH, 30)]


def test_a_cancelled_call_says_what_it_has_written():
    server = Server()

    async def case():
        def cancel_at_100(stage, done, total):
            if done == 100:
                asyncio.current_task().cancel()

        with pytest.raises(asyncio.CancelledError) as raised:
            await server.start(numbered(500), progress=cancel_at_100)
        await asyncio.sleep(0)
        assert server.open == 0
        return raised.value.__notes__[0]

    assert "Unknown: positions 1" in asyncio.run(case())


@pytest.mark.parametrize("size", [0, 5, 95])
@pytest.mark.parametrize("kind", [list, iter])
def test_progress_rises_to_the_total(size, kind):
    calls = []
    Server().put_batch(kind(numbered(size)), progress=lambda *call: calls.append(call))
    assert calls[0] == ("writing", 0, size if kind is list else None)
    assert calls[-1] == ("writing", size, size)
    assert [call[1] for call in calls] == sorted(call[1] for call in calls)


@pytest.mark.parametrize("one_revision", [False, True])
def test_progress_that_fails_after_a_single_request(one_revision):
    def progress(stage, done, total):
        if done:
            raise ValueError("no terminal")

    with pytest.raises(PartialBatchError, match="no terminal") as caught:
        Server().put_batch(numbered(3), one_revision, progress)
    assert (caught.value.stored, caught.value.unknown) == ([range(3)], [])

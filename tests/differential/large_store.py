"""Generates random requests for a store with thousands of keys and long runs of deleted ones.

A Range over a few keys visits each of them. A larger one pauses, skips blocks of the index, and
computes their count at a past revision. The fifty keys of generator.py reach none of that.
"""

from collections.abc import Iterator

from kvnode.base.codes import Kind
from kvnode.proto import rpc_pb2 as pb
from tests.differential.generator import FROM_KEY, Generator, Op, Step
from tests.support.crc_collisions import SAME_CRC_VALUES

# Sorting has ties, and has to read the two values that differ only after 16 bytes.
VALUES = (b"", b"v", b"v", b"w", *(b"a long common prefix " + end for end in SAME_CRC_VALUES))


def numbered_key(number: int) -> bytes:
    return b"k%06d" % number


class LargeStoreGenerator(Generator):
    """Fills a store with `key_count` keys, and then reads, deletes and rewrites runs of them."""

    def __init__(self, seed: int, key_count: int) -> None:
        super().__init__(seed)
        self.key_count = key_count

    def steps(self, count: int) -> Iterator[Step]:
        """Yields the step that fills the store, and then `count` random ones."""
        yield self.puts(range(self.key_count))
        for _ in range(count):
            yield self.step()

    def step(self) -> Step:
        roll = self.random.random()
        if roll < 0.08:
            return self.puts(self.run_of_keys()[:: self.random.choice((1, 1, 7, 300))])
        if roll < 0.14:
            return [Op(Kind.DELETE_RANGE, self.delete())]
        if roll < 0.17:
            return [Op(Kind.COMPACT, self.compact())]
        if roll < 0.40:
            return [self.range()]
        return [Op(Kind.TXN, self.reading_txn(writes=roll > 0.55))]

    def run_of_keys(self) -> range:
        """The numbers of up to a third of the keys."""
        length = self.random.randint(1, self.key_count // 3)
        first = self.random.randrange(self.key_count - length)
        return range(first, first + length)

    def puts(self, numbers: range) -> Step:
        """Puts these keys, in as few transactions as etcd allows."""
        ops = [{"request_put": {"key": numbered_key(n), "value": self.value()}} for n in numbers]
        return [
            Op(Kind.TXN, pb.TxnRequest(success=ops[at : at + self.txn_ops_max]))
            for at in range(0, len(ops), self.txn_ops_max)
        ]

    def key(self) -> bytes:
        return numbered_key(self.random.randrange(self.key_count))

    def value(self) -> bytes:
        return self.random.choice(VALUES)

    def span(self) -> tuple[bytes, bytes]:
        low, high = sorted((self.key(), self.key()))
        return self.random.choice(((low, high), (low, high), (low, FROM_KEY), (b"k", b"l")))

    def delete(self) -> pb.DeleteRangeRequest:
        run = self.run_of_keys()
        key, end = numbered_key(run.start), numbered_key(run.stop)
        return pb.DeleteRangeRequest(key=key, range_end=end, prev_kv=self.chance(0.2))

    def range_request(self) -> pb.RangeRequest:
        """A read with random options, which often has a past revision and a limit."""
        read = super().range_request()
        if self.chance(0.4):
            read.revision = self.random.randint(self.compacted, self.revision)
        if self.chance(0.5):
            read.limit = self.random.choice((1, 10, 500))
        return read

    def compare(self) -> pb.Compare:
        """A condition over a range. Most hold for many keys before one of them fails, if any."""
        if self.chance(0.2):
            return super().compare()
        key, end = self.span()
        revision = self.revision + 1 - self.random.choice((0, 1, 5))
        return pb.Compare(
            key=key, range_end=end, target="MOD", result="LESS", mod_revision=revision
        )

    def reading_txn(self, writes: bool) -> pb.TxnRequest:
        """A transaction with Ranges in both branches, before or after a write if `writes`."""
        txn = pb.TxnRequest(compare=[self.compare() for _ in range(self.random.randrange(3))])
        for branch in txn.success, txn.failure:
            ops = [pb.RequestOp(request_range=self.range_request())]
            if self.chance(0.2):
                ops.append(pb.RequestOp(request_txn=self.reading_txn(writes=False)))
            if writes and self.chance(0.05):
                ops.append(pb.RequestOp(request_delete_range=self.delete()))
            elif writes:
                ops.append(pb.RequestOp(request_put={"key": self.key(), "value": self.value()}))
            self.random.shuffle(ops)
            branch.extend(ops)
        return txn

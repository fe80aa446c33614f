"""Compares the hot-path codecs with google.protobuf on random and corrupted messages."""

import random
from collections import Counter

import pytest

from kvnode._core.codec import messages
from kvnode.base.codes import REQUESTS, Code, Kind
from kvnode.proto import kv_pb2
from kvnode.proto import rpc_pb2 as pb
from tests.fuzz import fuzz_protobuf
from tests.fuzz.fuzz_protobuf import KINDS, MESSAGES
from tests.support.faults.random_protobuf import corrupt_bytes, fill

NOT_IN_THE_LOG = {Kind.STATUS, Kind.DEFRAG, Kind.SESSION_OPEN, Kind.SESSION_CLOSE}
CONSENSUS_KINDS = {Kind.AUTOMATIC_ALARM}  # uses AlarmRequest, like ALARM
TEXT_KINDS = {Kind.LEASE_PURGE}  # only protobuf checks UTF-8, so these are compared with the oracle
STREAM_KINDS = {
    Kind.LEASE_KEEP_ALIVE,
    Kind.LEASE_TIME_TO_LIVE,
    Kind.LEASE_LEASES,
    *(kind for kind, row in REQUESTS.items() if row.streams),
}
HANDLER_KINDS = {
    Kind.MEMBER_ADD,
    Kind.MEMBER_REMOVE,
    Kind.MEMBER_UPDATE,
    Kind.MEMBER_LIST,
    Kind.MEMBER_PROMOTE,
    Kind.MOVE_LEADER,
    Kind.HASH,
    Kind.HASH_KV,
    Kind.DOWNGRADE,
    Kind.RECORD_BACKUP,
    Kind.END_SESSIONS,
    Kind.REVISION_AT,
    Kind.UPGRADE_STATUS,
    Kind.UPGRADE_FINISH,
    Kind.LOAD_REPORT,
    Kind.LOAD_LIMIT,
    Kind.OWNED_LEASES,
}
AUTH_KINDS = {Kind.TOKENS, *(kind for kind, row in REQUESTS.items() if ".Auth/" in row.rpc)}


def test_every_hot_kind_is_compared() -> None:
    rest = NOT_IN_THE_LOG | CONSENSUS_KINDS | STREAM_KINDS | HANDLER_KINDS | AUTH_KINDS
    assert set(Kind) - set(KINDS) == rest | TEXT_KINDS


@pytest.mark.parametrize("kind", KINDS)
def test_random_messages(kind: Kind) -> None:
    rng = random.Random(int(kind))
    for _ in range(150):
        # Concatenated messages are merged when decoded.
        body = b""
        for _ in range(rng.choice([1, 1, 2])):
            message = MESSAGES[kind]()
            fill(rng, message)
            body += message.SerializeToString()
        assert fuzz_protobuf.compare(kind, body) == Code.OK, (kind, body)


@pytest.mark.parametrize("kind", KINDS)
def test_corrupt_messages(kind: Kind) -> None:
    rng = random.Random(100 + int(kind))
    seen: Counter[Code] = Counter()
    for _ in range(400):
        message = MESSAGES[kind]()
        fill(rng, message)
        seen[fuzz_protobuf.compare(kind, corrupt_bytes(rng, message.SerializeToString()))] += 1
    assert seen[Code.OK] > 20 and seen[Code.MALFORMED] > 20, seen


def test_stored_messages() -> None:
    rng = random.Random(7)
    for _ in range(300):
        message = kv_pb2.KeyValue()
        fill(rng, message)
        body = message.SerializeToString()
        assert fuzz_protobuf.compare_keyvalue(body) == Code.OK
        fuzz_protobuf.compare_keyvalue(corrupt_bytes(rng, body))


def test_lease_request_encoding_matches_protobuf() -> None:
    for id_ in (0, 1, 300, (1 << 63) - 1, -1):
        revoke = pb.LeaseRevokeRequest(ID=id_)
        assert messages.encode_lease(id_) == revoke.SerializeToString()
        keys = pb.LeaseTimeToLiveRequest(ID=id_, keys=True)
        assert messages.encode_lease(id_, True) == keys.SerializeToString()


def test_fuzz() -> None:
    rng = random.Random(3)
    for _ in range(3000):
        kind = rng.randrange(len(KINDS))
        message = MESSAGES[KINDS[kind]]()
        fill(rng, message)
        fuzz_protobuf.fuzz(bytes([kind]) + corrupt_bytes(rng, message.SerializeToString()))

"""Tests the member table's encoding against protobuf and with corrupt input."""

import random

import pytest

from kvnode.base.errors import DecodeError
from kvnode.net.members import Member, decode_members, decode_table, encode_members
from kvnode.proto import rpc_pb2 as rpcpb

TABLE = [
    Member(3, "c", ("http://c:2380",), ("http://c:2379", "http://c:2381")),
    Member(1, "a", ("http://a:2380", "http://a:3380")),
    Member((1 << 63) + 5, "", ("http://[::1]:2380",), (), True),
    Member(4, "näme" * 40, ()),
]


def test_encoding_matches_protobuf_and_is_canonical() -> None:
    data = encode_members(TABLE)
    expected = b""
    for member in sorted(TABLE):
        etcd_member = rpcpb.Member(
            ID=member.id,
            name=member.name,
            peerURLs=sorted(member.peer_urls),
            clientURLs=sorted(member.client_urls),
            isLearner=member.learner,
        )
        # Members are field 2 in MemberListResponse but field 1 here, so replace the tag.
        expected += (
            rpcpb.MemberListResponse(members=[etcd_member])
            .SerializeToString()
            .replace(b"\x12", b"\x0a", 1)
        )
    assert data == expected
    assert decode_members(data) == sorted(TABLE)
    assert encode_members(reversed(TABLE)) == data
    example = encode_members([Member(1, "a", ("http://h:1",))])
    assert example.hex() == "0a1108011201611a0a687474703a2f2f683a31"


def test_fields_of_a_later_version_are_skipped() -> None:
    later = bytes.fromhex("1a02ffff2105000000000000000d010000000a0508017a0178")
    assert decode_members(later) == [Member(1, "", ())]


def test_corrupt_input_raises_only_decode_error() -> None:
    data = encode_members(TABLE)
    rng = random.Random(5)
    for _ in range(20_000):
        broken = bytearray(data)
        for _ in range(rng.randint(1, 4)):
            broken[rng.randrange(len(broken))] = rng.randrange(256)
        del broken[rng.randrange(len(broken)) :]
        try:
            decode_members(bytes(broken))
        except DecodeError:
            continue


@pytest.mark.parametrize("text", ["0a", "0a05", "0a0100", "0b", "0aff", "80" * 11, "0a0408011201"])
def test_truncated_or_malformed_input_is_rejected(text: str) -> None:
    with pytest.raises(DecodeError, match="truncated or malformed"):
        decode_members(bytes.fromhex(text))


def test_a_member_without_an_id_is_rejected() -> None:
    with pytest.raises(DecodeError, match="a member has no id"):
        decode_members(bytes.fromhex("0a00"))


def test_kvnode_specific_fields_and_removed_members() -> None:
    rows = [
        Member(7, "g", ("http://g:1",), (), True, ("tcp://g:2", "tcp://g:3"), True, 300),
        Member(9, "h", (), (), False, (), False, (1 << 40)),
    ]
    data = encode_members(rows, removed={(1 << 63) + 1, 5})
    assert decode_members(data) == rows
    assert decode_table(data).removed == {5, (1 << 63) + 1}
    # etcd clients skip unknown fields.
    etcd = rpcpb.MemberListResponse.FromString(
        encode_members(rows[:1]).replace(b"\x0a", b"\x12", 1)
    )
    assert etcd.members[0].ID == 7 and etcd.members[0].isLearner

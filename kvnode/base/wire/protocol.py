"""The definition of the native protocol: messages, fields and limits.

Request kinds and refusal codes are in `codes`. From both modules, `make data-rewrite` generates
`net/native_messages.pxd`, `_core/shared/codes.pxd` and the tables of docs/reference/protocol.md.
`net/native` uses these definitions to pack messages.

A number or offset never changes its meaning. A new feature gets a new number, or a field that used
to be zero. Receivers ignore unknown fields, flags and states. Anything that must not be ignored
therefore needs a new opcode or kind, which an older receiver refuses.
"""

import struct
from enum import IntEnum, IntFlag, unique
from typing import NamedTuple

from kvnode.base.codes import Kind

MAGIC = b"KVN1"
VERSION = 1
"""The only protocol version that this code supports."""


class FixedField(NamedTuple):
    """A field of fixed size; integers are little-endian."""

    type: str
    """u8, u16, u32, u64, or 4s for four bytes."""
    name: str
    """The name used in code. It is empty for reserved fields, which are zero."""
    text: str = ""


HEADER = (
    FixedField("4s", "magic", "`KVN1`"),
    FixedField("u8", "opcode", "opcode"),
    FixedField("u8", "flags", "flags, 0"),
    FixedField("u16", "", "0"),
    FixedField(
        "u32", "count", "count: items that follow in REQUESTS and RESPONSES; a length in PIECE"
    ),
    FixedField("u32", "", "0"),
    FixedField("u64", "session", "session, 0 = none (REQUESTS, GOODBYE)"),
    FixedField("u64", "lowest", "lowest open sequence (REQUESTS)"),
)
"""The start of every message."""

REQUEST = (
    FixedField(
        "u32", "id", "id, chosen by the client, unique among the connection's pending requests"
    ),
    FixedField("u32", "size", "length of the body"),
    FixedField("u8", "kind", "kind"),
    FixedField("u8", "flags", "flags, 0"),
    FixedField("u16", "", "0"),
    FixedField("u32", "window", "flow-control window of a stream, in bytes; 0 = none, see Streams"),
    FixedField("u64", "sequence", "sequence, 0 = none; see Sessions"),
)
"""An item of REQUESTS; its body follows."""

RESPONSE = (
    FixedField("u32", "id", "id of the request"),
    FixedField("u32", "size", "length of the body"),
    FixedField("u8", "code", "code: 0, or why the request was refused"),
    FixedField(
        "u8",
        "state",
        "state bits: 1 = repeated, 8 = a final refusal (see Sessions); 2 = more "
        "responses follow, 4 = the message continues in the next one (see Streams)",
    ),
    FixedField("u16", "", "0"),
    FixedField("u32", "", "0"),
)
"""An item of RESPONSES; its body follows."""


class State(IntFlag):
    """Whether a response repeats an earlier outcome, and whether more follows."""

    EXECUTED = 0
    REPEATED = 1
    MORE = 2
    PART = 4
    FINAL = 8


class Opcode(IntEnum):
    """The type of a message."""

    HELLO = 1
    HELLO_OK = 2
    REQUESTS = 3
    RESPONSES = 4
    PING = 5
    PONG = 6
    GOODBYE = 7
    ERROR = 8
    CREDIT = 9
    UNKNOWN = 10
    CANCEL = 11
    TAKEN = 12
    LEAVING = 13
    PIECE = 14
    RECEIVING = 15
    PROOF = 16


MESSAGES: dict[Opcode, tuple[str, str]] = {
    Opcode.HELLO: ("client", "protobuf `kvnodepb.Hello`"),
    Opcode.HELLO_OK: ("gateway", "protobuf `kvnodepb.HelloOk`"),
    Opcode.REQUESTS: ("client", "`count` items"),
    Opcode.RESPONSES: ("gateway", "`count` items"),
    Opcode.PING: ("client", "any bytes, echoed in PONG"),
    Opcode.PONG: ("gateway", "the bytes of the PING"),
    Opcode.GOODBYE: ("client", "nothing; the session's number is in the header"),
    Opcode.ERROR: ("gateway", "u32 code, UTF-8 text; the connection is closed"),
    Opcode.CREDIT: ("gateway", "u64: the credit from now on, in bytes"),
    Opcode.UNKNOWN: ("gateway", "u32 opcode of an unknown message, which was ignored"),
    Opcode.CANCEL: ("client", "u32 id of the request to cancel; see Streams"),
    Opcode.TAKEN: ("client", "u32 id of a stream, u32 bytes consumed from it; see Streams"),
    Opcode.LEAVING: ("gateway", "nothing; the gateway is stopping: see The end of a connection"),
    Opcode.PIECE: ("both", "the next bytes of a message of `count` bytes; see Long messages"),
    Opcode.RECEIVING: ("gateway", "nothing; see Long messages and Heartbeats"),
    Opcode.PROOF: ("both", "from the client nothing, from the gateway the client's routing id"),
}
"""The sender of each message, and the content after its header."""


class HelloField(NamedTuple):
    """Describes a field of HELLO or HELLO_OK. kvnodepb.proto has its number."""

    type: str
    name: str
    text: str = ""


HELLO = (
    HelloField("uint32", "version_min", "the oldest version that the client supports: 1"),
    HelloField("uint32", "version_max", "the newest: 1"),
    HelloField("string", "client_name", "for `kvnode top` and the server log"),
    HelloField("string", "token", "from an earlier login, if authentication is on"),
    HelloField("uint64", "session", "the session to resume, 0 = none"),
    HelloField("bool", "want_session", "open a session if none is resumed"),
    HelloField("string", "user", "the user to log in as, if there is no token"),
    HelloField("string", "password"),
)
HELLO_OK = (
    HelloField("uint32", "version", "the chosen version"),
    HelloField("string", "server_version"),
    HelloField("uint64", "cluster_id"),
    HelloField("uint64", "member_id"),
    HelloField(
        "uint64",
        "session",
        "the resumed or opened session, 0 = none; if it differs from the "
        "requested session, that session has ended",
    ),
    HelloField("uint32", "window", "W, the size of the deduplication window; see Sessions"),
    HelloField("uint64", "max_request_bytes", "largest body of a request, or item of a batch"),
    HelloField("uint64", "credit_bytes", "see Credit"),
    HelloField("uint32", "max_txn_ops", "maximum operations in a transaction"),
    HelloField("uint32", "heartbeat_ms", "see Heartbeats"),
    HelloField("uint64", "leader", "member id of the leader that this member sees; 0: none"),
    HelloField("uint64", "max_batch_bytes", "largest body of kinds 6 and 8"),
    HelloField("string", "token", "for the next HELLO, after a login with a password"),
)


class BodyTypes(NamedTuple):
    """The message types of a kind, where they differ from its RPC's, and a note for the docs."""

    request: str = ""
    response: str = ""
    text: str = ""


BODIES: dict[Kind, BodyTypes] = {
    Kind.PUT_BATCH: BodyTypes(
        "kvnodepb.PutBatch", "kvnodepb.BatchResponse", "each put has its own revision"
    ),
    Kind.PUBLISH: BodyTypes(
        "kvnodepb.PublishRequest", "kvnodepb.BatchResponse", "puts and deletes at one revision"
    ),
    Kind.TXN_BATCH: BodyTypes(
        "kvnodepb.TxnBatch", "kvnodepb.BatchResponse", "each has its own revision"
    ),
    Kind.SESSION_OPEN: BodyTypes("kvnodepb.SessionOpen"),
    Kind.SESSION_CLOSE: BodyTypes("kvnodepb.SessionClose", text="ends a session"),
    Kind.END_SESSIONS: BodyTypes(text="ends the sessions of one user, or of all"),
    Kind.LEASE_CHECKPOINT: BodyTypes("etcdserverpb.LeaseCheckpointRequest"),
    Kind.AUTOMATIC_ALARM: BodyTypes("etcdserverpb.AlarmRequest"),
    Kind.TOKENS: BodyTypes("kvnodepb.TokenChanges"),
    Kind.LEASE_GRANT: BodyTypes(text="ID 0: the node chooses an ID"),
    Kind.LEASE_PURGE: BodyTypes(text="revokes a lease if it has this owner, and no keys"),
    Kind.OWNED_LEASES: BodyTypes(text="one page of the leases of a user or an address"),
    Kind.LEASE_KEEP_ALIVE: BodyTypes(text="TTL 0: the lease is gone"),
    Kind.MEMBER_LIST: BodyTypes(
        response="kvnodepb.MemberListResponse", text="etcd's message, and each member's native URLs"
    ),
    Kind.MOVE_LEADER: BodyTypes(text="send it to the leader"),
    Kind.HASH: BodyTypes(text="hashes the responding member's data"),
    Kind.HASH_KV: BodyTypes(text="hashes the responding member's data"),
    Kind.WATCH: BodyTypes(text="more requests may follow; see Streams"),
    Kind.RANGE_STREAM: BodyTypes(text="for responses of any size; see Streams"),
    Kind.SNAPSHOT: BodyTypes(text="a file in etcd's format; see Streams"),
    Kind.REVISION_AT: BodyTypes(text="the last revision at or before a time"),
    Kind.RECORD_BACKUP: BodyTypes(
        text="every member's /metrics reports the age of the last backup"
    ),
    Kind.STATUS: BodyTypes(text="with `history`, also the oldest revision and time"),
    Kind.UPGRADE_STATUS: BodyTypes(text="the format in force, and each member's version"),
    Kind.UPGRADE_FINISH: BodyTypes(
        text="puts the newest format in force; a second one changes nothing"
    ),
    Kind.LOAD_REPORT: BodyTypes(text="the load on each gateway of the cluster"),
    Kind.LOAD_LIMIT: BodyTypes(text="sets or lifts a rate limit on each gateway; stores nothing"),
}


@unique
class Limit(IntEnum):
    """Fixed numbers of the protocol."""

    PART_BYTES = 256 << 10
    PIECE_BYTES = 16 << 10
    HEARTBEAT_MS = 1_000
    HELLO_MS = 5_000
    SILENT_MS = 60_000
    CREDIT_BYTES = 64 << 20
    PING_BYTES = 1024


LIMITS = {
    Limit.PART_BYTES: "largest body of one response in a stream",
    Limit.PIECE_BYTES: (
        "a longer message is sent in pieces of this size; also the most that a client may send "
        "before HELLO_OK"
    ),
    Limit.HEARTBEAT_MS: "the value of heartbeat_ms in HelloOk",
    Limit.HELLO_MS: "a connection is closed if no HELLO arrives within this time",
    Limit.SILENT_MS: "a connection is closed after this much silence, unless a response is due",
    Limit.CREDIT_BYTES: "credit_bytes in HelloOk, unless the node has less memory for a client",
    Limit.PING_BYTES: "largest body of a PING",
}

_FORMATS = {"u8": "B", "u16": "H", "u32": "I", "u64": "Q", "4s": "4s"}


def layout(fields: tuple[FixedField, ...]) -> struct.Struct:
    """Returns a Struct that packs all fields, including the reserved ones."""
    return struct.Struct("<" + "".join(_FORMATS[field.type] for field in fields))

"""The rules that a binding can break. Each is a quotation from its page.

A failed case prints the rule, and where to read it.
"""

from enum import Enum
from typing import NamedTuple

PROTOCOL_PAGE = "docs/reference/protocol.md"
KIT_PAGE = "docs/reference/adapter.md"


class Quotation(NamedTuple):
    """A text in a section of a page. It has a `number` if the section numbers its rules."""

    section: str
    text: str
    number: int | None = None
    page: str = PROTOCOL_PAGE


class Rule(Enum):
    """Each rule has the fields of its `Quotation`."""

    ADAPTER = Quotation("The adapter", "It writes each reply as one line of JSON", page=KIT_PAGE)
    PARTS = Quotation("Optional parts", "The reply to `connect` may list them", page=KIT_PAGE)
    DEADLINE = Quotation(
        "The adapter", "A call must end after its deadline, and after `close`.", page=KIT_PAGE
    )
    ONE_FRAME = Quotation(
        "Messages", "Each message is one ZeroMQ frame, and starts with a 32-byte header."
    )
    WELL_FORMED = Quotation(
        "Messages",
        "A message is malformed if its magic is wrong, a length extends past its end, or bytes "
        "follow its last item. A gateway then sends ERROR, and a client closes the connection.",
    )
    ZEROS = Quotation("Messages", "A sender sets the fields shown as 0 to 0.")
    UNKNOWN_FLAGS = Quotation(
        "Messages", "a receiver ignores unknown flags and state bits, and the fields shown as 0."
    )
    UNKNOWN_OPCODE = Quotation("Messages", "A client ignores messages with an unknown opcode.")
    UNKNOWN_FIELDS = Quotation("Messages", "It also ignores unknown protobuf fields.")
    HELLO_FIRST = Quotation("HELLO", "The client first sends HELLO, and then waits for HELLO_OK.")
    VERSION = Quotation("HELLO", "the oldest version that the client supports: 1")
    SLOW_HELLO = Quotation(
        "HELLO",
        "Try the next one if HELLO_OK takes more than a second, and double that time whenever all "
        "were too slow.",
    )
    PAUSE = Quotation("HELLO", "After all endpoints have failed, pause for at least 20 ms")
    LATE_SESSION = Quotation("HELLO", "So set `want_session` only when a write is waiting")
    RANDOM_ID = Quotation(
        "The server's proof", "Give each new socket a new random routing id", number=1
    )
    PROOF_FIRST = Quotation(
        "The server's proof", "Send nothing else until the proof has arrived", number=2
    )
    PROOF = Quotation(
        "The server's proof",
        "If the first message is anything else, or doesn't arrive in time, close the socket and "
        "try the next endpoint.",
        number=3,
    )
    LOGIN = Quotation("Logins", "With authentication on, HELLO sets the connection's user.")
    WRONG_PASSWORD = Quotation("Logins", "A wrong password ends the connection with AUTH_FAILED.")
    LOGIN_AGAIN = Quotation(
        "Logins",
        "After INVALID_AUTH_TOKEN, the client logs in again with the password, and resends the "
        "refused requests.",
    )
    LOGIN_LATER = Quotation("Logins", "A client that has a password does the same after USER_EMPTY")
    LOGIN_WATCH = Quotation("Logins", "A new watch gets these two refusals as a `cancel_reason`")
    UNIQUE_ID = Quotation(
        "REQUESTS and RESPONSES", "unique among the connection's pending requests"
    )
    BODY = Quotation(
        "REQUESTS and RESPONSES", "A request's body is the protobuf message of its kind."
    )
    RESPONSE = Quotation(
        "REQUESTS and RESPONSES", "If the code is 0, the body is the response message."
    )
    REFUSAL = Quotation("REQUESTS and RESPONSES", "code: 0, or why the request was refused")
    ANY_ORDER = Quotation("REQUESTS and RESPONSES", "Responses arrive in any order and grouping.")
    RESEND_READ = Quotation("REQUESTS and RESPONSES", "All other requests can be resent unchanged.")
    SIZE = Quotation(
        "REQUESTS and RESPONSES",
        "A request that exceeds the whole credit must fail with REQUEST_TOO_LARGE without being "
        "sent.",
    )
    PREFIX = Quotation(
        "REQUESTS and RESPONSES",
        "To select a prefix, remove its trailing 0xff bytes, and increment the last byte that is "
        "left. If none is left, `range_end` is one zero byte",
    )
    EMPTY_PREFIX = Quotation(
        "REQUESTS and RESPONSES", "for an empty prefix, `key` is one zero byte too"
    )
    BATCH = Quotation("REQUESTS and RESPONSES", "A batch is one request with one sequence")
    BATCH_REFUSAL = Quotation(
        "REQUESTS and RESPONSES",
        "an item that etcd would refuse is listed in `BatchResponse.refused` with its index and "
        "code",
    )
    RENEW = Quotation("Leases", "Send LEASE_KEEP_ALIVE after a third of the TTL", number=1)
    LEASE_START = Quotation(
        "Leases",
        "The lease is certain to exist for that TTL, counted from when the request was sent.",
        number=2,
    )
    LEASE_EXPIRED = Quotation(
        "Leases", "After that, tell the program that the lease may have expired.", number=2
    )
    LEASE_GONE = Quotation(
        "Leases", "A response with TTL 0 means that the lease is gone.", number=3
    )
    REVOKE = Quotation(
        "Leases", "When the program is done with the lease, send LEASE_REVOKE.", number=4
    )
    RENEW_FIRST = Quotation(
        "Leases", "Send a keep-alive before all other requests that wait in the client", number=5
    )
    STREAM = Quotation("Streams", "A stream is a request with several responses.")
    JOIN = Quotation(
        "Streams",
        "Join the bodies with this id, up to and including the first without that bit.",
        number=2,
    )
    TAKEN = Quotation(
        "Streams",
        "Each response's body shrinks the window, and TAKEN grows it by the bytes that the client "
        "has consumed.",
        number=3,
    )
    CANCEL = Quotation("Streams", "**CANCEL** ends a stream or a long RANGE", number=4)
    RESUME = Quotation(
        "Streams",
        "Open a new stream on any member, and recreate each watch with the first `start_revision` "
        "that applies",
        number=5,
    )
    FORWARD = Quotation("Streams", "The revision to resume from never decreases.", number=5)
    COMPACTED = Quotation(
        "Streams",
        "A watch whose revision has been compacted is cancelled with `compact_revision`",
        number=6,
    )
    PROGRESS = Quotation(
        "Streams",
        "Set `progress_notify`, so that an idle watch doesn't resume from an old revision.",
        number=6,
    )
    CANCEL_REASON = Quotation(
        "Streams", "If `cancel_reason` ends with the [text](#codes) of a code", number=7
    )
    REPLACED = Quotation(
        "Streams",
        "The watch must fail if the cluster ID has changed, or if a linearizable RANGE confirms "
        "that the revision has gone back.",
        number=8,
    )
    MIRROR_LIST = Quotation("Mirrors", "Read all further pages at the first page's", number=1)
    MIRROR_PAGE = Quotation("Mirrors", "After REQUEST_TOO_LARGE, ask for fewer keys.", number=1)
    MIRROR_WHOLE = Quotation("Mirrors", "Apply the events of a revision together", number=2)
    MIRROR_AGAIN = Quotation(
        "Mirrors", "After a compaction or a replaced store, list the keys again", number=3
    )
    MIRROR_STALE = Quotation(
        "Mirrors", "Report the mirror as stale while no member serves its watch.", number=4
    )
    MIRROR_WAIT = Quotation(
        "Mirrors", "Let the program wait until the mirror has reached a revision", number=5
    )
    MIRROR_PROGRESS = Quotation(
        "Mirrors", "send progress requests on the watch's stream until it is reached", number=5
    )
    MIRROR_STALE_WAIT = Quotation("Mirrors", "Keep waiting while the mirror is stale", number=5)
    NO_SESSION = Quotation("Sessions", "A write without a session (sequence 0) must not be resent.")
    NUMBERING = Quotation(
        "Sessions", "The client numbers each session's writes 1, 2, 3, and so on.", number=1
    )
    OWN_SESSION = Quotation("Sessions", "The REQUESTS header carries the session", number=1)
    ONLY_WRITES = Quotation(
        "Sessions", "Only kinds marked *write* have a sequence, and all others use 0.", number=1
    )
    LOWEST_OPEN = Quotation(
        "Sessions",
        "`lowest open` in the header is the lowest sequence whose response the client has not "
        "seen, or the next sequence if it has seen them all. It never decreases.",
        number=2,
    )
    WINDOW = Quotation(
        "Sessions", "A sequence must be below lowest open + W (HelloOk.window).", number=3
    )
    RECONNECT = Quotation(
        "Sessions",
        "If the connection is lost or a response is late, the client reconnects to any member and "
        "resumes the session in HELLO.",
        number=4,
    )
    RESEND = Quotation(
        "Sessions",
        "It resends every pending write with the same sequence, kind and body.",
        number=4,
    )
    ONCE = Quotation("Sessions", "A sequence is never executed twice.", number=5)
    APPLIED = Quotation(
        "Sessions",
        "Report this as an outcome of its own, with the revision: neither as a refusal nor as "
        "unknown.",
        number=5,
    )
    NEW_SESSION = Quotation(
        "Sessions",
        "If it was the only attempt, the write can be sent with a new sequence.",
        number=6,
    )
    EVICTED = Quotation("Sessions", "Never resend that sequence", number=6)
    AMBIGUOUS = Quotation(
        "Sessions",
        "After a code marked *ambiguous*, the write may have been executed. Resend it with the "
        "same sequence to find out.",
        number=7,
    )
    FINAL = Quotation("Sessions", "A refusal with state bit 8 is final", number=7)
    IN_DOUBT = Quotation(
        "Sessions", "Any other refusal says nothing about an earlier attempt", number=7
    )
    OUTCOME = Quotation(
        "Sessions", "A binding tells its caller one of these, and never turns one into another."
    )
    DOUBT = Quotation(
        "Sessions",
        "An attempt is *in doubt* if it was sent and got no response, or a code marked "
        "*ambiguous*.",
    )
    BRANCH = Quotation(
        "Sessions",
        "A transaction that is done may have taken either branch, so pass `succeeded` on.",
    )
    SESSION_ENDED = Quotation(
        "Sessions", "The outcomes of its pending writes are then unknown.", number=8
    )
    CREDIT = Quotation(
        "Credit", "A connection may have at most `credit_bytes` of pending requests."
    )
    PIECES = Quotation("Long messages", "Both sides send a message of more than 16 KiB in pieces.")
    PIECE_COUNT = Quotation("Long messages", "Its `count` is the length of the whole message")
    SLOW = Quotation(
        "Heartbeats", "While its bytes keep arriving, only the caller's deadline may end it."
    )
    PING = Quotation("Heartbeats", "the client sends a PING every `heartbeat_ms`", number=1)
    SILENCE = Quotation(
        "Heartbeats", "The gateway is lost if nothing has arrived for 3 intervals.", number=2
    )
    LATE = Quotation("Heartbeats", "It is late once 2 PONGs have overtaken its response.", number=3)
    PATIENCE = Quotation("Heartbeats", "double the number of intervals and PONGs allowed", number=4)
    LEAVING = Quotation(
        "The end of a connection",
        "The client sends new requests to another member, and closes the connection once it has "
        "its responses.",
    )
    CLOSE = Quotation(
        "The end of a connection", "A client that won't return sends SESSION_CLOSE first."
    )
    UNKNOWN_CODE = Quotation("Codes", "A client treats an unknown code as a refusal.")
    RETRY = Quotation("Codes", "Keep retrying until the caller's deadline.")
    RETRYABLE = Quotation("Codes", "After a retryable error, pause briefly and try the next member")

    def __init__(self, section: str, text: str, number: int | None, page: str) -> None:
        self.section = section
        self.number = number
        self.text = text
        self.page = page

    def __str__(self) -> str:
        suffix = f", rule {self.number}" if self.number else ""
        return f'{self.page}, {self.section}{suffix}\n"{self.text}"'


class Violation(Exception):
    """The binding broke a rule. `expected` and `actual` are frames, replies or descriptions."""

    def __init__(self, rule: Rule, expected: object, actual: object) -> None:
        self.rule = rule
        parts = {"rule:": rule, "expected:": expected, "actual:": actual}
        super().__init__("\n".join(labelled(label, str(part)) for label, part in parts.items()))


def labelled(label: str, text: str) -> str:
    """Formats `text` as a column to the right of `label`."""
    return f"{label:9} " + text.replace("\n", "\n" + " " * 10)

"""The rules that a binding can break. Each is a quotation from its page."""

from __future__ import annotations

from enum import Enum

PROTOCOL_PAGE = "docs/reference/protocol.md"
KIT_PAGE = "docs/reference/adapter.md"


class Rule(Enum):
    """A section of a page, the rule's number in that section or 0, and the rule's text."""

    ADAPTER = "The adapter", 0, "It writes each reply as one line of JSON", KIT_PAGE
    PARTS = "Optional parts", 0, "The reply to `connect` may list them", KIT_PAGE
    DEADLINE = (
        "The adapter",
        0,
        ("A call must end after its deadline, and after `close`."),
        KIT_PAGE,
    )
    ONE_FRAME = "Messages", 0, "Each message is one ZeroMQ frame, and starts with a 32-byte header."
    WELL_FORMED = (
        "Messages",
        0,
        (
            "A message is malformed if its magic is wrong, a length extends past its end, or bytes "
            "follow its last item. A gateway then sends ERROR, and a client closes the connection."
        ),
    )
    ZEROS = "Messages", 0, "A sender sets the fields shown as 0 to 0."
    UNKNOWN_FLAGS = (
        "Messages",
        0,
        ("a receiver ignores unknown flags and state bits, and the fields shown as 0."),
    )
    UNKNOWN_OPCODE = "Messages", 0, "A client ignores messages with an unknown opcode."
    UNKNOWN_FIELDS = "Messages", 0, "It also ignores unknown protobuf fields."
    HELLO_FIRST = "HELLO", 0, "The client first sends HELLO, and then waits for HELLO_OK."
    VERSION = "HELLO", 0, "the oldest version that the client supports: 1"
    SLOW_HELLO = (
        "HELLO",
        0,
        (
            "Try the next one if HELLO_OK takes more than a second, and double that time whenever all "
            "were too slow."
        ),
    )
    PAUSE = "HELLO", 0, "Pause for at least 20 ms whenever every endpoint has failed once"
    LATE_SESSION = "HELLO", 0, "So set `want_session` only when a write is waiting"
    LOGIN = "Logins", 0, "With authentication on, HELLO sets the connection's user."
    WRONG_PASSWORD = "Logins", 0, "A wrong password ends the connection with AUTH_FAILED."
    LOGIN_AGAIN = (
        "Logins",
        0,
        (
            "After INVALID_AUTH_TOKEN, the client logs in again with the password, and resends the "
            "refused requests."
        ),
    )
    LOGIN_LATER = "Logins", 0, "A client that has a password does the same after USER_EMPTY"
    LOGIN_WATCH = "Logins", 0, "A new watch gets these two refusals as a `cancel_reason`"
    UNIQUE_ID = "REQUESTS and RESPONSES", 0, "unique among the connection's pending requests"
    BODY = "REQUESTS and RESPONSES", 0, "A request's body is the protobuf message of its kind."
    RESPONSE = "REQUESTS and RESPONSES", 0, "If the code is 0, the body is the response message."
    REFUSAL = "REQUESTS and RESPONSES", 0, "code: 0, or why the request was refused"
    ANY_ORDER = "REQUESTS and RESPONSES", 0, "Responses arrive in any order and grouping."
    RESEND_READ = "REQUESTS and RESPONSES", 0, "All other requests can be resent unchanged."
    SIZE = (
        "REQUESTS and RESPONSES",
        0,
        (
            "A request that exceeds the whole credit must fail with REQUEST_TOO_LARGE without being "
            "sent."
        ),
    )
    PREFIX = (
        "REQUESTS and RESPONSES",
        0,
        (
            "To select a prefix, remove its trailing 0xff bytes, and increment the last byte that is "
            "left. If none is left, `range_end` is one zero byte"
        ),
    )
    EMPTY_PREFIX = "REQUESTS and RESPONSES", 0, ("for an empty prefix, `key` is one zero byte too")
    BATCH = "REQUESTS and RESPONSES", 0, "A batch is one request with one sequence"
    BATCH_REFUSAL = (
        "REQUESTS and RESPONSES",
        0,
        (
            "an item that etcd would refuse is listed in `BatchResponse.refused` with its index and "
            "code"
        ),
    )
    RENEW = "Leases", 1, "Send LEASE_KEEP_ALIVE after a third of the TTL"
    LEASE_START = (
        "Leases",
        2,
        ("The lease is certain to exist for that TTL, counted from when the request was sent."),
    )
    LEASE_EXPIRED = "Leases", 2, "After that, tell the program that the lease may have expired."
    LEASE_GONE = "Leases", 3, "A response with TTL 0 means that the lease is gone."
    REVOKE = "Leases", 4, "When the program is done with the lease, send LEASE_REVOKE."
    STREAM = "Streams", 0, "A stream is a request with several responses."
    JOIN = (
        "Streams",
        2,
        ("Join the bodies with this id, up to and including the first without that bit."),
    )
    TAKEN = (
        "Streams",
        3,
        (
            "Each response's body shrinks the window, and TAKEN grows it by the bytes that the client "
            "has consumed."
        ),
    )
    CANCEL = "Streams", 4, "**CANCEL** ends a stream or a long RANGE"
    RESUME = (
        "Streams",
        5,
        (
            "Open a new stream on any member, and recreate each watch with the first `start_revision` "
            "that applies"
        ),
    )
    FORWARD = "Streams", 5, "The revision to resume from never decreases."
    COMPACTED = (
        "Streams",
        6,
        ("A watch whose revision has been compacted is cancelled with `compact_revision`"),
    )
    PROGRESS = (
        "Streams",
        6,
        ("Set `progress_notify`, so that an idle watch doesn't resume from an old revision."),
    )
    CANCEL_REASON = "Streams", 7, "If `cancel_reason` ends with the [text](#codes) of a code"
    REPLACED = (
        "Streams",
        8,
        (
            "The watch must fail if the cluster ID has changed, or if a linearizable RANGE confirms "
            "that the revision has gone back."
        ),
    )
    NO_SESSION = "Sessions", 0, "A write without a session (sequence 0) must not be resent."
    NUMBERING = "Sessions", 1, "The client numbers each session's writes 1, 2, 3, and so on."
    OWN_SESSION = "Sessions", 1, "The REQUESTS header carries the session"
    ONLY_WRITES = "Sessions", 1, "Only kinds marked *write* have a sequence, and all others use 0."
    LOWEST_OPEN = (
        "Sessions",
        2,
        (
            "`lowest open` in the header is the lowest sequence whose response the client has not "
            "seen, or the next sequence if it has seen them all. It never decreases."
        ),
    )
    WINDOW = "Sessions", 3, "A sequence must be below lowest open + W (HelloOk.window)."
    RECONNECT = (
        "Sessions",
        4,
        (
            "If the connection is lost or a response is late, the client reconnects to any member and "
            "resumes the session in HELLO."
        ),
    )
    RESEND = "Sessions", 4, "It resends every pending write with the same sequence, kind and body."
    ONCE = "Sessions", 5, "A sequence is never executed twice."
    APPLIED = (
        "Sessions",
        5,
        (
            "Report this as an outcome of its own, with the revision: neither as a refusal nor as "
            "unknown."
        ),
    )
    NEW_SESSION = (
        "Sessions",
        6,
        ("If it was the only attempt, the write can be sent with a new sequence."),
    )
    EVICTED = "Sessions", 6, "Never resend that sequence"
    MAYBE = (
        "Sessions",
        7,
        (
            "After a code marked *maybe*, the write may have been executed. Resend it with the same "
            "sequence to find out."
        ),
    )
    FINAL = "Sessions", 7, "A refusal with state bit 8 is final"
    IN_DOUBT = "Sessions", 7, "Any other refusal says nothing about an earlier attempt"
    OUTCOME = (
        "Sessions",
        0,
        ("A binding tells its caller one of these, and never turns one into another."),
    )
    DOUBT = (
        "Sessions",
        0,
        ("An attempt is *in doubt* if it was sent and got no response, or a code marked *maybe*."),
    )
    BRANCH = (
        "Sessions",
        0,
        ("A transaction that is done may have taken either branch, so pass `succeeded` on."),
    )
    SESSION_ENDED = "Sessions", 8, "The outcomes of its pending writes are then unknown."
    CREDIT = "Credit", 0, "A connection may have at most `credit_bytes` of pending requests."
    PIECES = "Long messages", 0, "Both sides send a message of more than 16 KiB in pieces."
    PIECE_COUNT = "Long messages", 0, "Its `count` is the length of the whole message"
    SLOW = "Heartbeats", 0, "Only the caller's deadline may end a transfer that is moving."
    PING = "Heartbeats", 1, "the client sends a PING every `heartbeat_ms`"
    SILENCE = "Heartbeats", 2, "The gateway is lost if nothing has arrived for 3 intervals."
    LATE = "Heartbeats", 3, "It is late once 2 PONGs have overtaken its response."
    PATIENCE = "Heartbeats", 4, "double both limits for it"
    LEAVING = (
        "The end of a connection",
        0,
        (
            "The client sends new requests to another member, and closes the connection once it has "
            "its responses."
        ),
    )
    CLOSE = "The end of a connection", 0, "A client that won't return sends SESSION_CLOSE first."
    UNKNOWN_CODE = "Codes", 0, "A client treats an unknown code as a refusal."
    RETRY = "Codes", 0, "No code marked *again* is final"
    AGAIN = "Codes", 0, "After *again*, pause briefly and try the next member"

    def __init__(self, section: str, number: int, text: str, page: str = PROTOCOL_PAGE):
        self.section, self.number, self.text, self.page = section, number, text, page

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

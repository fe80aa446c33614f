"""The parts of messages that one module writes and another recognizes.

Prefer an error's type or code. These are for the places where only text is available.
"""

# A member writes these. Tools of other releases recognize them too, so they must not change.

READY = "ready to serve client requests"
"""etcd's own message after its start, for which scripts wait."""
SEES_NO_LEADER = "this member sees no leader"

# These are in the `errors` of a Status response, and must not change either.

CORRUPTION_WARNING = "damaged data was found"
IN_QUARANTINE = "in quarantine"
ALMOST_FULL = "almost full"
TOO_MANY_DISKS = "the disks of too many members"
NO_PROGRESS = "no progress"

# The client writes these into an UnavailableError, and a command chooses its hint by them.

NO_RESPONSE_FROM = "no response from"
"""The client's endpoints follow, separated by ", "."""
NOTHING_CHANGED = "nothing was changed"
HTTP_STATUS = "the server responded with HTTP status"
"""The status code follows."""
DNS_TIMEOUT = "DNS has not answered"
PLAIN_HANDSHAKE_FAILED = "the handshake without CURVE keys failed"
NO_PROOF = "the server did not prove that it has the CURVE key"

"""The state of a native link's connection, as two small state machines.

A connection begins with HELLO, which the member's gateway answers with HELLO_OK.

`Phase` says whether the connection accepts requests. `Departure` says whether the link wants to
leave the member. They are independent: a link may have to log in again while it is leaving.

An event that a table does not list for a state leaves that state unchanged. Most events come from
the gateway, so none of them is an error.
"""

from enum import Enum, auto


class Phase(Enum):
    DISCONNECTED = auto()
    HANDSHAKING = auto()  # HELLO_OK is outstanding
    READY = auto()


class Departure(Enum):
    STAYING = auto()
    SWITCHING = auto()  # leave as soon as all sent requests may be resent
    DRAINING = auto()  # send nothing new, and leave when all sent requests are answered


class LinkEvent(Enum):
    HANDSHAKE_STARTED = auto()  # on a new connection, or to open a session or to log in again
    HELLO_ACCEPTED = auto()
    MEMBER_REFUSED = auto()  # another member may accept the refused request or stream
    GATEWAY_LEAVING = auto()
    CONNECTION_CLOSED = auto()


PHASE_TRANSITIONS = {
    Phase.DISCONNECTED: {
        LinkEvent.HANDSHAKE_STARTED: Phase.HANDSHAKING,
    },
    Phase.HANDSHAKING: {
        LinkEvent.HELLO_ACCEPTED: Phase.READY,
        LinkEvent.CONNECTION_CLOSED: Phase.DISCONNECTED,
    },
    Phase.READY: {
        LinkEvent.HANDSHAKE_STARTED: Phase.HANDSHAKING,
        LinkEvent.CONNECTION_CLOSED: Phase.DISCONNECTED,
    },
}

DEPARTURE_TRANSITIONS = {
    Departure.STAYING: {
        LinkEvent.MEMBER_REFUSED: Departure.SWITCHING,
        LinkEvent.GATEWAY_LEAVING: Departure.DRAINING,
    },
    Departure.SWITCHING: {
        LinkEvent.GATEWAY_LEAVING: Departure.DRAINING,
        LinkEvent.CONNECTION_CLOSED: Departure.STAYING,
    },
    Departure.DRAINING: {
        LinkEvent.CONNECTION_CLOSED: Departure.STAYING,
    },
}


class LinkState:
    """Both state machines. Only `on_event` changes them."""

    def __init__(self) -> None:
        self.phase = Phase.DISCONNECTED
        self.departure = Departure.STAYING

    def on_event(self, event: LinkEvent) -> None:
        self.phase = PHASE_TRANSITIONS[self.phase].get(event, self.phase)
        self.departure = DEPARTURE_TRANSITIONS[self.departure].get(event, self.departure)

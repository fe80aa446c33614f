"""Reference implementation of the sessions and the apply loop in kvnode/_core/state/machine.

It builds on tests/oracle/mvcc.py. `apply(index, term, groups)` accepts one log entry as values and
returns the result groups for the model's own member. A session is a dict of outcomes. There is no
storage, so tests model a crash by copying the model.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import NamedTuple, cast

from kvnode.base import limits
from kvnode.base.codes import USER_NOBODY, USER_NODE, Code, Kind
from tests.oracle.mvcc import (
    EVENT_AUTH,
    EVENT_CLOSE,
    EVENT_EVICT,
    EVENT_LEASE_OWNER,
    EVENT_MALFORMED,
    EVENT_OPEN,
    EVENT_OUTCOME,
    EVENT_REPEATED,
    Mvcc,
    Refused,
)
from tests.oracle.publish import publish
from tests.oracle.requests import (
    Alarm,
    Compact,
    Delete,
    EndSessions,
    Group,
    GroupResult,
    LeaseCheckpoint,
    LeaseGrant,
    LeasePurge,
    LeaseRevoke,
    Poison,
    Publish,
    Put,
    PutBatch,
    Range,
    Request,
    SessionClose,
    SessionOpen,
    Txn,
    UserChange,
    header,
    num,
    sub,
    varint,
)
from tests.oracle.stamps import USER, Stamp
from tests.oracle.users import Users

GATEWAYS = -1  # the owner of all gateways' sessions


class SessionLimits(NamedTuple):
    sessions_per_user: int = limits.SESSIONS_PER_USER_MAX
    sessions: int = limits.SESSIONS_MAX
    bytes_per_session: int = limits.OUTCOME_BYTES_PER_SESSION_MAX
    bytes_per_user: int = limits.OUTCOME_BYTES_PER_USER_MAX
    bytes: int = limits.OUTCOME_BYTES_TOTAL_MAX


@dataclass
class Session:
    user: int
    gateway: bool
    lowest: int = 1
    highest: int = 0
    last_index: int = 0
    outcomes: dict[int, list[bytes]] = field(default_factory=dict)  # by sequence, one per request

    @property
    def owner(self) -> int:
        return GATEWAYS if self.gateway else self.user

    @property
    def size(self) -> int:
        return sum(12 + sum(map(len, outcome)) for outcome in self.outcomes.values())


class Ignored(Exception):
    """The whole group is refused, for example for a foreign session or an exceeded window."""

    def __init__(self, code: Code) -> None:
        self.code = code


@dataclass
class StateMachine:
    mvcc: Mvcc = field(default_factory=Mvcc)
    sessions: dict[int, Session] = field(default_factory=dict)
    applied: int = 0
    limits: SessionLimits = field(default_factory=SessionLimits)
    users: Users = field(default_factory=Users)

    def apply(self, index: int, term: int, groups: list[Group] | None) -> list[GroupResult]:
        """Applies one entry. `groups` is None if its data is not a valid batch."""
        assert index == self.applied + 1
        self.applied = index
        self.mvcc.term = term
        if groups is None:
            self.mvcc.fold_event(EVENT_MALFORMED, index)
            return []
        if any(group.flags & ~1 for group in groups):
            self.mvcc.fold_event(EVENT_MALFORMED, index)
            results = [refused(group, Code.UNKNOWN_FLAGS) for group in groups]
        else:
            results = [self.group(group) for group in groups]
        return [r for g, r in zip(groups, results, strict=True) if g.member == self.mvcc.member]

    def group(self, group: Group) -> GroupResult:
        try:
            state, results = self.run(group)
        except Ignored as refusal:
            return refused(group, refusal.code)
        return GroupResult(group.slot, group.incarnation, state, 0, len(results), tuple(results))

    def run(self, group: Group) -> tuple[int, list[tuple[int, int, bytes]]]:
        session = None
        if group.session:
            session = self.find(group)
            if group.sequence in session.outcomes:
                return 1, self.repeat(group, session)
        done = [(r.kind, *self.execute(group, r)) for r in group.requests]
        session = self.sessions.get(group.session)  # a request may have closed it
        if session is not None:
            self.keep(group, session, [outcome for _, _, _, outcome in done])
        return 0, [(int(code), int(kind), body) for kind, code, body, _ in done]

    def find(self, group: Group) -> Session:
        session = self.sessions.get(group.session)
        if session is None:
            login = self.users.may(group.user, SessionOpen(0)) if group.client else Code.OK
            raise Ignored(login or Code.OUTCOME_UNKNOWN)
        # The requests of many users go through a gateway's session.
        if session.gateway == group.client or (group.client and session.user != group.user):
            raise Ignored(Code.PERMISSION_DENIED)
        lowest = max(session.lowest, group.lowest)
        if group.sequence < lowest:
            raise Ignored(Code.OUTCOME_UNKNOWN)
        if group.sequence - lowest >= limits.SESSION_WINDOW:
            raise Ignored(Code.WINDOW_EXCEEDED)
        return session

    def touch(self, group: Group, session: Session) -> None:
        session.last_index = self.applied
        session.lowest = max(session.lowest, group.lowest)
        for sequence in [s for s in session.outcomes if s < session.lowest]:
            del session.outcomes[sequence]

    def keep(self, group: Group, session: Session, outcomes: list[bytes]) -> None:
        self.touch(group, session)
        session.highest = max(session.highest, group.sequence)
        session.outcomes[group.sequence] = outcomes
        self.mvcc.fold_event(
            EVENT_OUTCOME, group.session, group.sequence, session.lowest, b"".join(outcomes)
        )
        while not session.gateway and session.size > self.limits.bytes_per_session:
            self.evict_outcomes(group.session, min(session.outcomes))
        while self.usage(by_size=True)[session.owner] > self.limits.bytes_per_user:
            self.evict_outcomes(self.least_recent(session.owner, with_outcomes=True))
        while (user := self.user_above(self.limits.bytes, by_size=True)) is not None:
            self.evict_outcomes(self.least_recent(user, with_outcomes=True))

    # --- limits

    def usage(self, by_size: bool) -> Counter[int]:
        found: Counter[int] = Counter()
        for session in self.sessions.values():
            found[session.owner] += session.size if by_size else 1
        return found

    def user_above(self, total: int, by_size: bool) -> int | None:
        """Returns the user who holds most, if all users together hold more than `total`."""
        usage = self.usage(by_size)
        del usage[GATEWAYS]
        return max(sorted(usage), key=usage.__getitem__) if usage.total() > total else None

    def least_recent(self, owner: int, with_outcomes: bool = False) -> int:
        return min(
            (session.last_index, id_)
            for id_, session in self.sessions.items()
            if session.owner == owner and (session.outcomes or not with_outcomes)
        )[1]

    def evict_outcomes(self, id_: int, last: int | None = None) -> None:
        session = self.sessions[id_]
        session.lowest = (session.highest if last is None else last) + 1
        session.outcomes = {n: kept for n, kept in session.outcomes.items() if n >= session.lowest}
        if session.lowest == 1 << 64:
            del self.sessions[id_]
        self.mvcc.fold_event(EVENT_EVICT, id_, session.lowest % (1 << 64))

    def repeat(self, group: Group, session: Session) -> list[tuple[int, int, bytes]]:
        outcomes = session.outcomes[group.sequence]
        if len(outcomes) != len(group.requests):
            raise Ignored(Code.MALFORMED)
        self.touch(group, session)
        self.mvcc.fold_event(EVENT_REPEATED, group.session, group.sequence, session.lowest)
        return [self.answer(outcome) for outcome in outcomes]

    # --- one request

    def execute(self, group: Group, request: Request) -> tuple[Code, bytes, bytes]:
        """Returns (code, response body, outcome)."""
        try:
            body, outcome = self.dispatch(group, request)
        except Refused as refusal:
            code = refusal.code
            outcome = varint(code) + varint(request.kind << 1) + varint(self.mvcc.revision)
            return code, b"", outcome
        return Code.OK, body, outcome

    def dispatch(self, group: Group, request: Request) -> tuple[bytes, bytes]:
        mvcc = self.mvcc
        mvcc.budget.reset()
        mvcc.budget.stored_max = group.stored_max
        own = group.session == 0 or group.user == USER_NODE
        refusal = Code.OK if own else self.users.may(group.user, self.as_permitted(request))
        if refusal:
            raise Refused(refusal)
        mvcc.stamps.asked = self.stamp_of(group)
        if isinstance(request, Put):
            return mvcc.put(request)
        if isinstance(request, Delete):
            return mvcc.delete(request)
        if isinstance(request, Range):
            return mvcc.range_request(request)
        if isinstance(request, Txn):
            return mvcc.txn(request)
        if isinstance(request, Compact):
            return mvcc.compact(request.revision)
        if isinstance(request, Publish):
            return publish(mvcc, request)
        if isinstance(request, PutBatch):
            if request.kind == Kind.PUBLISH:
                return publish(mvcc, Publish(cast(tuple[Put, ...], request.items)))
            return mvcc.batch(request)
        if isinstance(request, Alarm):
            return mvcc.alarm(request.action, request.member, request.alarm, request.kind)
        if isinstance(request, LeaseGrant):
            return self.lease_grant(group, request)
        if isinstance(request, LeasePurge):
            return self.lease_purge(request)
        if isinstance(request, LeaseRevoke):
            return mvcc.lease_revoke(request.lease, request.granted_before)
        if isinstance(request, LeaseCheckpoint):
            return mvcc.lease_checkpoint(request)
        if isinstance(request, EndSessions):
            return self.end_sessions(request)
        user = 0 if group.user == USER_NODE else group.user
        if isinstance(request, SessionOpen):
            self.open(user, request)
        elif isinstance(request, SessionClose):
            self.close(user, request.session)
        elif isinstance(request, UserChange):
            self.change_users(request)
        else:
            assert isinstance(request, Poison)
            known = request.kind in [k.value for k in Kind] and request.kind < Kind.STATUS
            if request.kind == Kind.LEASE_PURGE and mvcc.format < 3:
                known = False
            raise Refused(Code.MALFORMED if known else Code.UNKNOWN_KIND)
        return sub(1, mvcc.head(mvcc.revision)), mvcc.outcome(request.kind, False)

    def as_permitted(self, request: Request) -> Request:
        """Returns a request that needs the same permissions. A revoke deletes the lease's keys."""
        if isinstance(request, LeaseRevoke):
            return Txn(success=tuple(map(Delete, self.mvcc.attached(request.lease))))
        return request

    def stamp_of(self, group: Group) -> Stamp:
        for name, user in self.users.users.items():
            if self.users.enabled and user.number == group.user:
                return Stamp(group.time_ms, name.encode(), USER)
        return Stamp(group.time_ms, group.author[1:], sum(group.author[:1]))

    def lease_grant(self, group: Group, request: LeaseGrant) -> tuple[bytes, bytes]:
        result = self.mvcc.lease_grant(request.lease, request.ttl, self.applied)
        kind, name = group.author[:1], group.author[1:]
        address, _, user = name.partition(b"\0") if kind in (b"\3", b"\5") else (b"", b"", b"")
        login = self.stamp_of(replace(group, author=b"")).author
        user = login or (name if kind == b"\2" else user)
        if self.mvcc.format >= 3 and 0 < len(address + user) < 576:
            self.mvcc.leases[request.lease].user = user
            self.mvcc.leases[request.lease].address = address
            self.mvcc.fold_event(EVENT_LEASE_OWNER, request.lease, 0, 0, address + b"\0" + user)
        return result

    def lease_purge(self, request: LeasePurge) -> tuple[bytes, bytes]:
        if self.mvcc.format < 3:
            raise Refused(Code.UNKNOWN_KIND)
        if not request.user and not request.address:
            raise Refused(Code.MALFORMED)
        self.mvcc.check_alarms(writes=False)
        lease = self.mvcc.leases.get(request.lease)
        if (
            lease is None
            or request.user not in (b"", lease.user)
            or request.address not in (b"", lease.address)
            or (self.mvcc.attached(request.lease) and not request.with_keys)
        ):
            raise Refused(Code.LEASE_NOT_FOUND)
        body, _ = self.mvcc.lease_revoke(request.lease)
        return body, self.mvcc.outcome(request.kind, False)

    def change_users(self, request: UserChange) -> None:
        code = self.users.change(request.kind, request.body)
        if code:
            raise Refused(code)
        self.mvcc.fold_event(EVENT_AUTH, request.kind, self.users.epoch, 0, request.body)
        if request.kind in (Kind.USER_DELETE, Kind.USER_CHANGE_PASSWORD):
            numbers = {USER_NOBODY, *(user.number for user in self.users.users.values())}
            self.end(lambda user: user not in numbers)

    def end_sessions(self, request: EndSessions) -> tuple[bytes, bytes]:
        if request.all and request.user:
            raise Refused(Code.MALFORMED)
        if not request.all and request.user not in self.users.users:
            raise Refused(Code.USER_NOT_FOUND)
        ended = self.end(lambda user: request.all or user == self.users.users[request.user].number)
        body = sub(1, self.mvcc.head(self.mvcc.revision)) + num(2, ended)
        return body, self.mvcc.outcome(request.kind, False, varint(ended))

    def end(self, selects: Callable[[int], bool]) -> int:
        ended = sorted(id_ for id_, s in self.sessions.items() if not s.gateway and selects(s.user))
        for id_ in ended:
            self.close(self.sessions[id_].user, id_)
        return len(ended)

    def open(self, user: int, request: SessionOpen) -> None:
        if request.session == 0:
            raise Refused(Code.MALFORMED)
        known = self.sessions.get(request.session)
        if known is not None:
            if known.user != user or known.gateway != request.gateway:
                raise Refused(Code.PERMISSION_DENIED)
            return
        session = Session(user, request.gateway, last_index=self.applied)
        pays: int | None = None
        if self.usage(by_size=False)[session.owner] >= self.limits.sessions_per_user:
            pays = session.owner
        elif not session.gateway:
            pays = self.user_above(self.limits.sessions - 1, by_size=False)
        if pays is not None:
            oldest = self.least_recent(pays)
            del self.sessions[oldest]
            self.mvcc.fold_event(EVENT_EVICT, oldest)
        self.sessions[request.session] = session
        self.mvcc.fold_event(EVENT_OPEN, request.session, user, request.gateway)

    def close(self, user: int, id_: int) -> None:
        session = self.sessions.get(id_)
        if session is None:
            return
        if session.user != user:
            raise Refused(Code.PERMISSION_DENIED)
        del self.sessions[id_]
        self.mvcc.fold_event(EVENT_CLOSE, id_)

    # --- responses rebuilt from outcomes

    def answer(self, outcome: bytes) -> tuple[int, int, bytes]:
        read = Reader(outcome)
        code, kind_partial, revision = read(), read(), read()
        kind, partial = kind_partial >> 1, kind_partial & 1
        if code:
            return code, kind, b""
        head = sub(1, self.mvcc.head(revision))
        if partial:
            return Code.APPLIED, kind, head + num(2, read() if kind == Kind.TXN else 0)
        if kind in (Kind.DELETE_RANGE, Kind.END_SESSIONS):
            return 0, kind, head + num(2, read())
        if kind == Kind.LEASE_GRANT:
            return 0, kind, head + num(2, read()) + num(3, read())
        if kind == Kind.TXN:
            changed = txn_changes(Reader(outcome[read.at :]))
            return 0, kind, head + txn_body(read, [revision - changed, revision])
        if kind in (Kind.PUT_BATCH, Kind.PUBLISH, Kind.TXN_BATCH):
            first, applied, refused = read(), read(), read()
            body = head
            for _ in range(refused):
                body += sub(2, num(1, read()) + num(2, read()))
            return (
                0,
                kind,
                body + num(3, first) + num(4, revision if first else 0) + num(5, applied),
            )
        return 0, kind, head


def refused(group: Group, code: Code) -> GroupResult:
    return GroupResult(group.slot, group.incarnation, 2, int(code), len(group.requests), ())


class Reader:
    def __init__(self, data: bytes) -> None:
        self.data, self.at = data, 0

    def __call__(self) -> int:
        number, shift = 0, 0
        while True:
            byte = self.data[self.at]
            self.at += 1
            number |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return number


def txn_changes(read: Reader) -> bool:
    """Returns whether the transaction of this outcome wrote anything."""
    read()
    changed = False
    for _ in range(read()):
        kind = read()
        if kind == Kind.PUT:
            changed = True
        elif kind == Kind.DELETE_RANGE:
            changed |= read() > 0
        elif kind == Kind.TXN:
            changed |= txn_changes(read)
    return changed


def txn_body(read: Reader, seen: list[int]) -> bytes:
    """Returns the response without its header. seen[0] is the revision that operations report."""
    succeeded, ops = read(), read()
    body = num(2, succeeded)
    for _ in range(ops):
        kind = read()
        if kind == Kind.PUT:
            seen[0] = seen[1]
            body += sub(3, sub(2, sub(1, header(seen[0]))))
        elif kind == Kind.DELETE_RANGE:
            deleted = read()
            if deleted:
                seen[0] = seen[1]
            body += sub(3, sub(3, sub(1, header(seen[0])) + num(2, deleted)))
        else:
            assert kind == Kind.TXN
            body += sub(3, sub(4, sub(1, b"") + txn_body(read, seen)))
    return body

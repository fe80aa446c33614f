"""A client method for each request of etcd's API, written as coroutines over a Link.

`AsyncClient` inherits these methods, and `Client` has blocking versions of them.
`@public` checks the arguments, and adds the shared texts in `help_texts` to each docstring.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Protocol, SupportsInt

from kvnode.base.codes import Kind
from kvnode.base.errors import AppliedError, LockLostError, RequestError
from kvnode.base.text.times import When
from kvnode.base.wire import protos
from kvnode.client import messages, results
from kvnode.client.arguments import public
from kvnode.client.links.link import ConnectionLost, Link, conditions_held
from kvnode.client.messages import (
    Condition,
    Data,
    Operation,
    RangeGuard,
    choose,
    key_range,
)
from kvnode.client.reads.revision_lookup import first_revision, last_revision, times_unknown
from kvnode.client.results import (
    AuthResult,
    KeyValue,
    MembersResult,
    PutResult,
    RangeResult,
    Unsigned,
)

ALARMS = {"NONE": 0, "NOSPACE": 1, "CORRUPT": 2}
ALARM_ACTIONS = {"GET": 0, "ACTIVATE": 1, "DEACTIVATE": 2}
DOWNGRADE_ACTIONS = {"VALIDATE": 0, "ENABLE": 1, "CANCEL": 2}
PERMISSIONS = {"READ": 0, "WRITE": 1, "READWRITE": 2}


class Guard(Protocol):
    """A lock, or the leadership in an election."""

    @property
    def name(self) -> bytes: ...

    @property
    def condition(self) -> bytes: ...


def _read_at(revision: When, response: bytes) -> RangeResult:
    """Decodes a RangeResponse. etcd ignores a time, and its current state must not pass for it."""
    result = RangeResult.decode(response)
    if not (isinstance(revision, int) or result.revision_at):
        raise times_unknown()
    return result


@public
class Operations:
    """The requests of etcd's API."""

    _timeout: float | None
    _link: Link

    def _call(
        self, kind: Kind, body: bytes, timeout: float | None = None, repeats: bool = False
    ) -> Coroutine[Any, Any, bytes]:
        return self._link.call(kind, body, self._timeout if timeout is None else timeout, repeats)

    async def _request(self, kind: Kind, body: bytes, timeout: float | None) -> Any:
        return results.decode(kind, await self._call(kind, body, timeout))

    async def _last(self, when: When, timeout: float | None) -> int:
        return await last_revision(self._link, when, self._timeout if timeout is None else timeout)

    async def _first(self, when: When, timeout: float | None) -> int:
        return await first_revision(self._link, when, self._timeout if timeout is None else timeout)

    async def _stream(self, kind: Kind, body: bytes) -> AsyncIterator[bytes]:
        """Yields the parts of a response. It tries another member until the first has arrived."""
        deadline = None if self._timeout is None else self._link.loop.time() + self._timeout
        started, refusals = False, 0
        while True:
            try:
                async with asyncio.timeout_at(deadline):
                    stream = await self._link.stream(kind)
            except TimeoutError:
                raise self._link.timeout_error(in_doubt=False) from None
            try:
                stream.send(body)
                while (part := await stream.receive()) is not None:
                    started = True
                    yield part
                return
            except (ConnectionLost, RequestError) as error:
                if started:
                    raise
                if error.code:
                    refusals += 1
                    if not self._link.renew_login(error.code, refusals):
                        raise
            finally:
                stream.close()

    async def _guarded(self, guard: Guard, operation: bytes, timeout: float | None) -> Any:
        """Executes one operation only if a lock is held, and returns its result."""
        body = messages.txn_request([guard.condition], [operation])
        try:
            response = await self._request(Kind.TXN, body, timeout)
        except AppliedError as applied:  # its `succeeded` is about the guard, not the operation
            if conditions_held(applied):
                raise AppliedError(applied.revision) from None
            raise LockLostError(guard.name) from None
        if not response.succeeded:
            raise LockLostError(guard.name)
        response.responses[0].header = response.header
        return response.responses[0]

    async def call(
        self, kind: Kind, body: bytes, timeout: float | None = None, repeats: bool = False
    ) -> bytes:
        """Sends an encoded request and returns the encoded response. Use it if no method fits.

        repeats: executing the request twice is harmless, so it is resent if it gets lost.
        """
        return await self._call(kind, body, timeout, repeats)

    # --- keys -------------------------------------------------------------------------------------

    async def put(
        self,
        key: Data,
        value: Data = b"",
        *,
        lease: SupportsInt = 0,
        prev_kv: bool = False,
        ignore_value: bool = False,
        ignore_lease: bool = False,
        guard: Guard | None = None,
        timeout: float | None = None,
    ) -> PutResult:
        """Writes a key.

        Durability: when this returns, the write is on disk on a quorum, and later reads see it.
        """
        body = messages.put_request(
            key,
            value,
            lease=int(lease),
            prev_kv=prev_kv,
            ignore_value=ignore_value,
            ignore_lease=ignore_lease,
        )
        if guard is not None:
            return await self._guarded(guard, messages.op_put(body), timeout)
        return PutResult.decode(await self._call(Kind.PUT, body, timeout))

    async def get(
        self,
        key: Data,
        *,
        revision: When = 0,
        serializable: bool = False,
        stamps: bool = False,
        timeout: float | None = None,
    ) -> KeyValue | None:
        """Reads a key, now or at `revision`. Returns None if the key doesn't exist."""
        body = messages.range_request(
            key, revision=revision, serializable=serializable, stamps=stamps
        )
        kvs = _read_at(revision, await self._call(Kind.RANGE, body, timeout)).kvs
        return kvs[0] if kvs else None

    async def range(
        self,
        key: Data,
        range_end: Data = b"",
        *,
        prefix: bool = False,
        limit: int = 0,
        revision: When = 0,
        sort_order: str = "NONE",
        sort_target: str = "KEY",
        serializable: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
        min_mod_revision: When = 0,
        max_mod_revision: When = 0,
        min_create_revision: When = 0,
        max_create_revision: When = 0,
        stamps: bool = False,
        timeout: float | None = None,
    ) -> RangeResult:
        """Reads a key or a range.

        sort_order: NONE, ASCEND or DESCEND.
        sort_target: KEY, VERSION, CREATE, MODIFY or VALUE.
        count_only: True returns only the number of keys.
        min_mod_revision: leaves out keys that were last changed before this revision or time.
        max_mod_revision: leaves out keys that were changed after it, unless it is 0.
        min_create_revision: leaves out keys that were created before it.
        max_create_revision: leaves out keys that were created after it, unless it is 0.
        """
        key, range_end = key_range(key, range_end, prefix)
        body = messages.range_request(
            key,
            range_end,
            limit=limit,
            revision=revision,
            sort_order=sort_order,
            sort_target=sort_target,
            serializable=serializable,
            keys_only=keys_only,
            count_only=count_only,
            stamps=stamps,
            min_mod_revision=await self._first(min_mod_revision, timeout),
            max_mod_revision=await self._last(max_mod_revision, timeout),
            min_create_revision=await self._first(min_create_revision, timeout),
            max_create_revision=await self._last(max_create_revision, timeout),
        )
        return _read_at(revision, await self._call(Kind.RANGE, body, timeout))

    async def range_stream(
        self,
        key: Data,
        range_end: Data = b"",
        *,
        prefix: bool = False,
        limit: int = 0,
        revision: When = 0,
        serializable: bool = False,
        keys_only: bool = False,
        stamps: bool = False,
    ) -> AsyncIterator[RangeResult]:
        """Reads a large range in parts, sorted by key. Needs kvnode, or etcd 3.7 or newer.

        Errors: RequestError if the server refuses. UnavailableError if no member responds within
        the client's timeout. ConnectionLost if the stream breaks; the parts until then are valid.
        """
        key, range_end = key_range(key, range_end, prefix)
        body = messages.range_request(
            key,
            range_end,
            limit=limit,
            revision=await self._last(revision, None),
            serializable=serializable,
            keys_only=keys_only,
            stamps=stamps,
        )
        async for part in self._stream(Kind.RANGE_STREAM, body):
            yield results.RangePart.decode(part).range

    async def revision_at(self, time: When, *, timeout: float | None = None) -> int:
        """Returns the last revision at or before a time. Needs kvnode.

        Other methods take a time wherever they take a revision to read at or to start from.

        time: a datetime with a zone, a timedelta (that long ago), or text such as "2h" and
            "2027-01-05T12:00Z". An int is a revision, and is returned as it is.

        Errors: RequestError if the time is before the oldest history, if a clock that was set back
        has made it ambiguous, or on etcd. UnavailableError if no member responds in time.
        """
        return await self._last(time, timeout)

    async def delete(
        self,
        key: Data,
        range_end: Data = b"",
        *,
        prefix: bool = False,
        prev_kv: bool = False,
        guard: Guard | None = None,
        timeout: float | None = None,
    ) -> results.DeleteResult:
        """Deletes a key or a range."""
        key, range_end = key_range(key, range_end, prefix)
        body = messages.delete_range_request(key, range_end, prev_kv=prev_kv)
        if guard is not None:
            return await self._guarded(guard, messages.op_delete_range(body), timeout)
        return await self._request(Kind.DELETE_RANGE, body, timeout)

    async def txn(
        self,
        *conditions: Condition,
        then: Sequence[Operation] = (),
        otherwise: Sequence[Operation] = (),
        guard: Guard | None = None,
        timeout: float | None = None,
    ) -> results.TxnResult:
        """Executes `then` if all conditions hold, else `otherwise`, in one revision.

            client.txn(version("a") == 0, then=[put("a", "1")], otherwise=[get("a")])

        Build the conditions and operations with the functions in `kvnode`, such as those above.
        """
        body = messages.txn_request(conditions, then, otherwise)
        if guard is not None:
            return await self._guarded(guard, messages.op_txn(body), timeout)
        return await self._request(Kind.TXN, body, timeout)

    async def compact(
        self, revision: When, *, physical: bool = False, timeout: float | None = None
    ) -> results.CompactResult:
        """Discards old history.

        revision: the oldest revision or time that stays readable.
        physical: True waits until the space is free.
        """
        body = protos.CompactionRequest.encode(
            revision=await self._last(revision, timeout), physical=physical
        )
        return await self._request(Kind.COMPACT, body, timeout)

    async def put_batch(
        self,
        pairs: Iterable[tuple[Data, Data]],
        *,
        one_revision: bool = False,
        timeout: float | None = None,
    ) -> results.BatchResult:
        """Writes many keys in one request and one log entry. Needs a tcp:// endpoint.

        Each put gets its own revision. Refused puts are listed in `refused`; the rest are applied.

        pairs: (key, value) tuples, such as `mapping.items()`.
        one_revision: write all keys in one revision, or none of them. The keys must be unique.
        """
        kind = Kind.PUBLISH if one_revision else Kind.PUT_BATCH
        return await self._request(kind, messages.put_batch(pairs), timeout)

    async def txn_batch(
        self, txns: Iterable[bytes], *, timeout: float | None = None
    ) -> results.BatchResult:
        """Executes many transactions, each in its own revision. Needs a tcp:// endpoint.

        txns: encoded TxnRequests, as `kvnode.client.messages.txn_request` returns them.
        """
        return await self._request(Kind.TXN_BATCH, messages.batch(txns), timeout)

    async def publish(
        self,
        puts: Mapping[Any, Any],
        deletes: Iterable[Data] = (),
        *,
        compared_at: int = 0,
        guards: Iterable[RangeGuard] = (),
        excluded: Iterable[Sequence[Data]] = (),
        leases: Mapping[Any, SupportsInt] | None = None,
        message: str = "",
        timeout: float | None = None,
    ) -> results.BatchResult:
        """Makes up to 100,000 changes or 32 MiB in one revision, or none of them. Needs kvnode.

        `kvnode.pipeline` computes the arguments from a source, and also works on etcd.

        puts: the keys to write and their values, as bytes or str.
        deletes: the keys to delete.
        compared_at: the revision at which the caller read the keys. If one has changed since, or a
            guard fails, the request is refused with the code CONFLICT. 0 writes unconditionally.
        guards: further keys that must not have changed, as `kvnode.client.messages.RangeGuard`.
        excluded: patterns of keys that guards ignore, each like `"/app/*.lock".split("*")`.
        leases: for those keys of `puts` that get a lease, that lease or its ID.
        message: why the change is made. It becomes a part of the revision's stamp. If the store is
            full, deletes succeed without it.
        """
        body = messages.publish_request(
            puts, deletes, compared_at, guards, excluded, leases, message
        )
        return await self._request(Kind.PUBLISH, body, timeout)

    async def past_events(
        self,
        key: Data,
        range_end: Data = b"",
        *,
        prefix: bool = False,
        start_revision: When = 1,
        stamps: bool = False,
    ) -> AsyncIterator[list[results.Event]]:
        """Yields the stored changes of a key or a range up to now, in lists of whole revisions.

        Unlike a watch, it ends. Needs kvnode, or etcd 3.5.13 or newer.

        start_revision: the revision or the time from which on events are wanted.

        Errors: CompactedError if that revision is gone. RequestError if the server refuses.
        UnavailableError if no member responds in time.
        """
        from kvnode.client.reads.past_events import replay

        key, range_end = key_range(key, range_end, prefix)
        start = await self._first(start_revision or 1, None)
        async for events in replay(self._link, key, range_end, start, stamps, self._timeout):
            yield events

    # --- leases -----------------------------------------------------------------------------------

    async def grant(
        self, ttl: int, id: int = 0, *, timeout: float | None = None
    ) -> results.GrantResult:
        """Creates a lease. Unlike `lease`, this does not keep it alive.

        ttl: the lease lasts at least this many seconds without a renewal.
        id: the lease's ID, or 0 to let the node choose.
        """
        body = protos.LeaseGrantRequest.encode(TTL=ttl, ID=id)
        return await self._request(Kind.LEASE_GRANT, body, timeout)

    async def revoke(
        self, lease: SupportsInt, *, timeout: float | None = None
    ) -> results.RevokeResult:
        """Revokes a lease and deletes its keys in one revision."""
        body = protos.LeaseRevokeRequest.encode(ID=int(lease))
        return await self._request(Kind.LEASE_REVOKE, body, timeout)

    async def keep_alive(
        self, lease: SupportsInt, *, timeout: float | None = None
    ) -> results.KeepAliveResult:
        """Renews a lease once. The result's `ttl` is 0 if the lease is gone."""
        body = protos.LeaseKeepAliveRequest.encode(ID=int(lease))
        return await self._request(Kind.LEASE_KEEP_ALIVE, body, timeout)

    async def time_to_live(
        self, lease: SupportsInt, *, keys: bool = False, timeout: float | None = None
    ) -> results.TimeToLiveResult:
        """Returns the seconds that a lease has left.

        keys: True also returns the lease's keys, in sorted order.
        """
        body = protos.LeaseTimeToLiveRequest.encode(ID=int(lease), keys=keys)
        return await self._request(Kind.LEASE_TIME_TO_LIVE, body, timeout)

    async def leases(self, *, timeout: float | None = None) -> results.LeasesResult:
        """Lists all leases in the order in which they expire."""
        return await self._request(Kind.LEASE_LEASES, b"", timeout)

    # --- members ----------------------------------------------------------------------------------

    async def member_list(
        self, *, serializable: bool = False, timeout: float | None = None
    ) -> MembersResult:
        """Lists all members."""
        body = protos.MemberListRequest.encode(linearizable=not serializable)
        return await self._request(Kind.MEMBER_LIST, body, timeout)

    async def member_add(
        self, peer_urls: Sequence[str], *, learner: bool = False, timeout: float | None = None
    ) -> results.MemberAddResult:
        """Adds a member.

        learner: True adds a member that does not vote until it is promoted.
        """
        body = protos.MemberAddRequest.encode(peerURLs=peer_urls, isLearner=learner)
        return await self._request(Kind.MEMBER_ADD, body, timeout)

    async def member_remove(self, id: Unsigned, *, timeout: float | None = None) -> MembersResult:
        """Removes a member.

        id: the member's ID, as `member_list` returns it.
        """
        body = protos.MemberRemoveRequest.encode(ID=id)
        return await self._request(Kind.MEMBER_REMOVE, body, timeout)

    async def member_update(
        self, id: Unsigned, peer_urls: Sequence[str], *, timeout: float | None = None
    ) -> MembersResult:
        """Changes a member's peer URLs.

        id: the member's ID, as `member_list` returns it.
        """
        body = protos.MemberUpdateRequest.encode(ID=id, peerURLs=peer_urls)
        return await self._request(Kind.MEMBER_UPDATE, body, timeout)

    async def member_promote(self, id: Unsigned, *, timeout: float | None = None) -> MembersResult:
        """Promotes a learner that has caught up to a voter.

        id: the member's ID, as `member_list` returns it.
        """
        body = protos.MemberPromoteRequest.encode(ID=id)
        return await self._request(Kind.MEMBER_PROMOTE, body, timeout)

    # --- maintenance of the connected member ------------------------------------------------------

    async def status(
        self, *, history: bool = False, timeout: float | None = None
    ) -> results.StatusResult:
        """Returns the member's version, sizes, leader and indexes.

        history: also return the oldest revision and time that can be read.
        """
        body = protos.StatusRequest.encode(history=history)
        return await self._request(Kind.STATUS, body, timeout)

    async def defragment(self, *, timeout: float | None = None) -> results.DefragmentResult:
        """Returns the unused space in the member's storage to the file system."""
        return await self._request(Kind.DEFRAG, b"", timeout)

    async def hash(self, *, timeout: float | None = None) -> results.HashResult:
        """Hashes the member's whole storage. To compare etcd with kvnode, use `hash_kv`."""
        return await self._request(Kind.HASH, b"", timeout)

    async def hash_kv(
        self, revision: When = 0, *, timeout: float | None = None
    ) -> results.HashKVResult:
        """Hashes the member's history.

        revision: the last revision or time to include. 0 includes all.
        """
        body = protos.HashKVRequest.encode(revision=await self._last(revision, timeout))
        return await self._request(Kind.HASH_KV, body, timeout)

    async def snapshot(self) -> AsyncIterator[results.SnapshotPart]:
        """Streams a snapshot of the member's whole storage.

        Errors: RequestError if the server refuses. UnavailableError if no member responds within
        the client's timeout. ConnectionLost if the stream breaks; the parts until then are valid.
        """
        async for part in self._stream(Kind.SNAPSHOT, b""):
            yield results.SnapshotPart.decode(part)

    async def move_leader(
        self, id: Unsigned, *, timeout: float | None = None
    ) -> results.MoveLeaderResult:
        """Transfers the leadership to the member `id`.

        id: the member's ID, as `member_list` returns it.
        """
        body = protos.MoveLeaderRequest.encode(targetID=id)
        return await self._request(Kind.MOVE_LEADER, body, timeout)

    async def end_sessions(
        self, user: str | None, *, timeout: float | None = None
    ) -> results.EndSessionsResult:
        """Ends sessions of native clients, and frees their stored outcomes. etcd lacks this.

        user: the name of their user, or None for all sessions.
        """
        body = protos.EndSessionsRequest.encode(user=user, all=user is None)
        return await self._request(Kind.END_SESSIONS, body, timeout)

    async def alarms(
        self,
        action: str = "GET",
        alarm: str = "NONE",
        member: Unsigned = 0,
        *,
        timeout: float | None = None,
    ) -> results.AlarmResult:
        """Lists the active alarms, or changes one.

        action: GET, ACTIVATE or DEACTIVATE.
        alarm: NOSPACE or CORRUPT. With GET, NONE lists both kinds.
        member: a member's ID, or 0 for all members.
        """
        body = protos.AlarmRequest.encode(
            action=choose("action", action, ALARM_ACTIONS),
            memberID=member,
            alarm=choose("alarm", alarm, ALARMS),
        )
        return await self._request(Kind.ALARM, body, timeout)

    async def downgrade(
        self, action: str, version: str = "", *, timeout: float | None = None
    ) -> results.DowngradeResult:
        """Prepares the cluster for an older version.

        action: VALIDATE, ENABLE or CANCEL.
        version: the older version, such as "3.6". CANCEL needs none.
        """
        body = protos.DowngradeRequest.encode(
            action=choose("action", action, DOWNGRADE_ACTIONS), version=version
        )
        return await self._request(Kind.DOWNGRADE, body, timeout)

    # --- users ------------------------------------------------------------------------------------

    async def auth_status(self, *, timeout: float | None = None) -> results.AuthStatusResult:
        """Reports whether authentication is enabled."""
        return await self._request(Kind.AUTH_STATUS, b"", timeout)

    async def auth_enable(self, *, timeout: float | None = None) -> AuthResult:
        """Enables authentication. The user root must exist and have the role root."""
        return await self._request(Kind.AUTH_ENABLE, b"", timeout)

    async def auth_disable(self, *, timeout: float | None = None) -> AuthResult:
        """Disables authentication, so that every client may do everything."""
        return await self._request(Kind.AUTH_DISABLE, b"", timeout)

    async def authenticate(
        self, name: str, password: str, *, timeout: float | None = None
    ) -> results.AuthenticateResult:
        """Returns a token for another client. This client logs in with `user` and `password`.

        name: the user's name.
        """
        body = protos.AuthenticateRequest.encode(name=name, password=password)
        return await self._request(Kind.AUTHENTICATE, body, timeout)

    async def user_list(self, *, timeout: float | None = None) -> results.UsersResult:
        """Lists all users."""
        return await self._request(Kind.USER_LIST, b"", timeout)

    async def user_get(self, name: str, *, timeout: float | None = None) -> results.UserResult:
        """Returns a user's roles.

        name: the user's name.
        """
        body = protos.AuthUserGetRequest.encode(name=name)
        return await self._request(Kind.USER_GET, body, timeout)

    async def user_add(
        self, name: str, password: str = "", *, timeout: float | None = None
    ) -> AuthResult:
        """Adds a user. A user without a password authenticates with a certificate.

        name: the user's name.
        """
        options = protos.UserAddOptions.encode(no_password=not password)
        body = protos.AuthUserAddRequest.encode(name=name, password=password, options=options)
        return await self._request(Kind.USER_ADD, body, timeout)

    async def user_delete(self, name: str, *, timeout: float | None = None) -> AuthResult:
        """Deletes a user.

        name: the user's name.
        """
        body = protos.AuthUserDeleteRequest.encode(name=name)
        return await self._request(Kind.USER_DELETE, body, timeout)

    async def user_change_password(
        self, name: str, password: str, *, timeout: float | None = None
    ) -> AuthResult:
        """Changes a user's password.

        name: the user's name.
        """
        body = protos.AuthUserChangePasswordRequest.encode(name=name, password=password)
        return await self._request(Kind.USER_CHANGE_PASSWORD, body, timeout)

    async def user_grant_role(
        self, name: str, role: str, *, timeout: float | None = None
    ) -> AuthResult:
        """Grants a role to a user.

        name: the user's name.
        """
        body = protos.AuthUserGrantRoleRequest.encode(user=name, role=role)
        return await self._request(Kind.USER_GRANT_ROLE, body, timeout)

    async def user_revoke_role(
        self, name: str, role: str, *, timeout: float | None = None
    ) -> AuthResult:
        """Revokes a role from a user.

        name: the user's name.
        """
        body = protos.AuthUserRevokeRoleRequest.encode(name=name, role=role)
        return await self._request(Kind.USER_REVOKE_ROLE, body, timeout)

    async def role_list(self, *, timeout: float | None = None) -> results.RolesResult:
        """Lists all roles."""
        return await self._request(Kind.ROLE_LIST, b"", timeout)

    async def role_get(self, name: str, *, timeout: float | None = None) -> results.RoleResult:
        """Returns a role's permissions.

        name: the role's name.
        """
        body = protos.AuthRoleGetRequest.encode(role=name)
        return await self._request(Kind.ROLE_GET, body, timeout)

    async def role_add(self, name: str, *, timeout: float | None = None) -> AuthResult:
        """Adds a role without any permissions.

        name: the role's name.
        """
        body = protos.AuthRoleAddRequest.encode(name=name)
        return await self._request(Kind.ROLE_ADD, body, timeout)

    async def role_delete(self, name: str, *, timeout: float | None = None) -> AuthResult:
        """Deletes a role.

        name: the role's name.
        """
        body = protos.AuthRoleDeleteRequest.encode(role=name)
        return await self._request(Kind.ROLE_DELETE, body, timeout)

    async def role_grant_permission(
        self,
        name: str,
        permission: str,
        key: Data,
        range_end: Data = b"",
        *,
        prefix: bool = False,
        timeout: float | None = None,
    ) -> AuthResult:
        """Gives a role access to a key or a range.

        name: the role's name.
        permission: READ, WRITE or READWRITE.
        """
        access = choose("permission", permission, PERMISSIONS)
        key, range_end = key_range(key, range_end, prefix)
        permitted = protos.Permission.encode(permType=access, key=key, range_end=range_end)
        body = protos.AuthRoleGrantPermissionRequest.encode(name=name, perm=permitted)
        return await self._request(Kind.ROLE_GRANT_PERMISSION, body, timeout)

    async def role_revoke_permission(
        self,
        name: str,
        key: Data,
        range_end: Data = b"",
        *,
        prefix: bool = False,
        timeout: float | None = None,
    ) -> AuthResult:
        """Revokes a role's permission on exactly this range.

        name: the role's name.
        """
        key, range_end = key_range(key, range_end, prefix)
        body = protos.AuthRoleRevokePermissionRequest.encode(
            role=name, key=key, range_end=range_end
        )
        return await self._request(Kind.ROLE_REVOKE_PERMISSION, body, timeout)

# cython: boundscheck=True, wraparound=True
"""Applies logged requests of etcd's Auth service to users, roles and tokens.

The checks, their order and their error codes are etcd's, so the same requests lead to the same
users, roles and auth revision. `role_grant_permission` describes the one exception. This code runs
inside the state machine's transaction. Passwords arrive as bcrypt hashes. See records.pyx for the
stored layout.

Tokens go through the Raft log too, so that every member accepts them. A token's `last_used_index`
is the index of the last entry that reported it as in use.

Invariants:
1. A refused request writes nothing: each of the `RULES` checks before it writes.
2. Each change increments the auth revision, except enabling authentication and token changes.
3. The outcome depends only on the Raft log.

This module is compiled so that the state machine can call it with its C transaction. Unlike the
rest of the state machine, it takes the GIL and uses Python objects. That is fast enough, because
the requests are rare and many already cost a bcrypt hash.
"""

import base64
import binascii
import logging

from kvnode._core.auth.records cimport AuthTree, auth_tree
from kvnode._core.codec.field_numbers cimport (
    FIELD_PERMISSION_KEY,
    FIELD_PERMISSION_PERM_TYPE,
    FIELD_PERMISSION_RANGE_END,
    FIELD_ROLE_ADD_NAME,
    FIELD_ROLE_DELETE_ROLE,
    FIELD_ROLE_GRANT_PERMISSION_NAME,
    FIELD_ROLE_GRANT_PERMISSION_PERM,
    FIELD_ROLE_KEY_PERMISSION,
    FIELD_ROLE_NAME,
    FIELD_ROLE_REVOKE_PERMISSION_KEY,
    FIELD_ROLE_REVOKE_PERMISSION_RANGE_END,
    FIELD_ROLE_REVOKE_PERMISSION_ROLE,
    FIELD_TOKEN_CHANGES_GIVEN,
    FIELD_TOKEN_CHANGES_USED,
    FIELD_TOKEN_IDLE_MS,
    FIELD_TOKEN_SHA256,
    FIELD_TOKEN_STAMP,
    FIELD_TOKEN_USER,
    FIELD_USER_ADD_HASHED_PASSWORD,
    FIELD_USER_ADD_NAME,
    FIELD_USER_ADD_OPTIONS,
    FIELD_USER_ADD_OPTIONS_NO_PASSWORD,
    FIELD_USER_CHANGE_PASSWORD_HASHED_PASSWORD,
    FIELD_USER_CHANGE_PASSWORD_NAME,
    FIELD_USER_DELETE_NAME,
    FIELD_USER_GRANT_ROLE_ROLE,
    FIELD_USER_GRANT_ROLE_USER,
    FIELD_USER_NAME,
    FIELD_USER_OPTIONS,
    FIELD_USER_PASSWORD,
    FIELD_USER_REVOKE_ROLE_NAME,
    FIELD_USER_REVOKE_ROLE_ROLE,
    FIELD_USER_ROLES,
)
from kvnode._core.shared.codes cimport *
from kvnode._core.storage.store cimport STATUS_CORRUPT, STATUS_FAILED, STATUS_OK

from kvnode._core.auth.records import (
    NEXT,
    OLDEST_VALUE,
    ROLE,
    TOKEN,
    USER,
    decode_next,
    decode_number,
    decode_token,
    decode_user,
    encode_next,
    encode_number,
    encode_token,
    encode_user,
    number_key,
    oldest_key,
    oldest_prefix,
    token_in_key,
)
from kvnode._core.codec.messages import decode_fields
from kvnode.base.auth_epoch import auth_revision_of, epoch_of, is_enabled_in
from kvnode.base.errors import CorruptionError, DecodeError
from kvnode._core.shared.refusals import report_limit
from kvnode.base.limits import NAME_BYTES_MAX, TOKENS_PER_USER_MAX
from kvnode.base.text.log_text import log_text
from kvnode.base.versions import FORMAT_GRANT_REPLACES
from kvnode.base.wire.protobuf_wire import encode_fields

ROOT = b"root"
TOKEN_BYTES = 32

log = logging.getLogger("auth")


class AuthRefusal(Exception):
    """Refuses the request. The argument is a code from base/codes."""


def token_last_used(record: bytes) -> int:
    _, last_used_index, _ = decode_token(record)
    return last_used_index


def value_of(message: list, field: int, default=b""):
    """Returns a field's value. As in protobuf, the last one of the right type wins."""
    for number, value in reversed(message):
        if number == field and isinstance(value, type(default)):
            return value
    return default


def parse(message: bytes) -> list:
    """Decodes a client's message, and refuses it if it is malformed."""
    try:
        return decode_fields(message)
    except DecodeError:
        raise AuthRefusal(CODE_MALFORMED) from None


def key_range(permission: bytes) -> tuple:
    """Returns (key, range_end) of a stored authpb.Permission."""
    message = decode_fields(permission, CorruptionError)
    return value_of(message, FIELD_PERMISSION_KEY), value_of(message, FIELD_PERMISSION_RANGE_END)


class StoredUser:
    """A plain record of a user, decoded from TREE_AUTH."""

    def __init__(self, name: bytes, record: bytes = b"") -> None:
        self.number, encoded = decode_user(record)
        message = decode_fields(encoded, CorruptionError)
        self.name = name
        self.password = value_of(message, FIELD_USER_PASSWORD)
        self.roles = [value for field, value in message if field == FIELD_USER_ROLES]
        self.options = value_of(message, FIELD_USER_OPTIONS)

    def encode(self) -> bytes:
        """Returns the record as it is stored."""
        password = [(FIELD_USER_PASSWORD, self.password)] if self.password else []
        roles = [(FIELD_USER_ROLES, role) for role in self.roles]
        items = [
            (FIELD_USER_NAME, self.name),
            *password,
            *roles,
            (FIELD_USER_OPTIONS, self.options),
        ]
        return encode_user(self.number, encode_fields(items))


class AuthChange:
    """Applies one request to the stored users. `index` and `format` are those of its entry."""

    def __init__(self, tree: AuthTree, epoch: int, index: int, format: int) -> None:
        self.tree = tree
        self.revision = auth_revision_of(epoch)
        self.enabled = is_enabled_in(epoch)
        self.index = index
        self.format = format

    # --- records

    def load(self, prefix: bytes, name: bytes, if_missing) -> bytes:
        """Returns the record of a user or role, or refuses with the code `if_missing`."""
        record = self.tree.get(prefix + name) if len(name) <= NAME_BYTES_MAX else None
        if record is None:
            raise AuthRefusal(if_missing)
        return record

    def check_new_name(self, prefix: bytes, name: bytes, if_empty, if_taken) -> None:
        if not name:
            raise AuthRefusal(if_empty)
        if len(name) > NAME_BYTES_MAX:
            raise AuthRefusal(CODE_NAME_TOO_LONG)
        if self.tree.get(prefix + name) is not None:
            raise AuthRefusal(if_taken)

    def load_user(self, name: bytes, if_missing=CODE_USER_NOT_FOUND) -> StoredUser:
        return StoredUser(name, self.load(USER, name, if_missing))

    def store(self, account: StoredUser) -> None:
        self.tree.put(USER + account.name, account.encode())

    def load_role(self, name: bytes) -> list:
        """Returns the role's permissions, each an encoded message."""
        record = self.load(ROLE, name, CODE_ROLE_NOT_FOUND)
        return [
            value
            for field, value in decode_fields(record, CorruptionError)
            if field == FIELD_ROLE_KEY_PERMISSION
        ]

    def store_role(self, name: bytes, permissions: list) -> None:
        items = [
            (FIELD_ROLE_NAME, name),
            *((FIELD_ROLE_KEY_PERMISSION, permission) for permission in permissions),
        ]
        self.tree.put(ROLE + name, encode_fields(items))

    def store_renumbered(self, account: StoredUser) -> None:
        """Stores a user under a new number, which invalidates all its logins."""
        self.log_out(account)
        account.number = decode_next(self.tree.get(NEXT) or encode_next(1))
        self.tree.put(NEXT, encode_next(account.number + 1))
        self.tree.put(number_key(account.number), encode_number(0, account.name))
        self.store(account)

    def log_out(self, account: StoredUser) -> None:
        """Deletes a user's number and tokens."""
        if account.number:
            own = oldest_prefix(account.number)
            for rest, _ in self.tree.scan(own):
                self.tree.delete(own + rest)
                self.tree.delete(TOKEN + token_in_key(own + rest))
            self.tree.delete(number_key(account.number))

    def bump_revision(self) -> None:
        self.revision += 1

    # --- authentication on and off

    def enable(self, message: list) -> None:
        if not self.enabled and ROOT not in self.load_user(ROOT, CODE_ROOT_USER_NOT_EXIST).roles:
            raise AuthRefusal(CODE_ROOT_ROLE_NOT_EXIST)
        self.enabled = True

    def disable(self, message: list) -> None:
        if not self.enabled:
            return
        self.enabled = False
        self.bump_revision()
        for name, record in self.tree.scan(USER):
            self.store_renumbered(StoredUser(name, record))

    # --- users

    def decode_password_hash(self, text: bytes, options: bytes) -> bytes:
        """Decodes a base64 password hash. Returns b"" if the options have no_password set."""
        if value_of(parse(options), FIELD_USER_ADD_OPTIONS_NO_PASSWORD, default=0):
            return b""
        try:
            return base64.b64decode(text, validate=True)
        except binascii.Error:
            raise AuthRefusal(CODE_NO_PASSWORD_USER) from None

    def user_add(self, message: list) -> None:
        account = StoredUser(value_of(message, FIELD_USER_ADD_NAME))
        self.check_new_name(USER, account.name, CODE_USER_EMPTY, CODE_USER_ALREADY_EXIST)
        account.options = value_of(message, FIELD_USER_ADD_OPTIONS)
        encoded = value_of(message, FIELD_USER_ADD_HASHED_PASSWORD)
        account.password = self.decode_password_hash(encoded, account.options)
        self.store_renumbered(account)
        self.bump_revision()

    def user_delete(self, message: list) -> None:
        name = value_of(message, FIELD_USER_DELETE_NAME)
        if self.enabled and name == ROOT:
            raise AuthRefusal(CODE_INVALID_AUTH_MGMT)
        self.log_out(self.load_user(name))
        self.tree.delete(USER + name)
        self.bump_revision()

    def user_change_password(self, message: list) -> None:
        account = self.load_user(value_of(message, FIELD_USER_CHANGE_PASSWORD_NAME))
        encoded = value_of(message, FIELD_USER_CHANGE_PASSWORD_HASHED_PASSWORD)
        account.password = self.decode_password_hash(encoded, account.options)
        self.store_renumbered(account)
        self.bump_revision()

    def user_grant_role(self, message: list) -> None:
        account = self.load_user(value_of(message, FIELD_USER_GRANT_ROLE_USER))
        role = value_of(message, FIELD_USER_GRANT_ROLE_ROLE)
        if role != ROOT:
            self.load_role(role)  # refuses an unknown role
        if role in account.roles:
            return
        account.roles = sorted([*account.roles, role])
        self.store(account)
        self.bump_revision()

    def user_revoke_role(self, message: list) -> None:
        name = value_of(message, FIELD_USER_REVOKE_ROLE_NAME)
        role = value_of(message, FIELD_USER_REVOKE_ROLE_ROLE)
        if self.enabled and name == role == ROOT:
            raise AuthRefusal(CODE_INVALID_AUTH_MGMT)
        account = self.load_user(name)
        if role not in account.roles:
            raise AuthRefusal(CODE_ROLE_NOT_GRANTED)
        account.roles.remove(role)
        self.store(account)
        self.bump_revision()

    # --- roles

    def role_add(self, message: list) -> None:
        name = value_of(message, FIELD_ROLE_ADD_NAME)
        self.check_new_name(ROLE, name, CODE_ROLE_EMPTY, CODE_ROLE_ALREADY_EXIST)
        self.store_role(name, [])
        self.bump_revision()

    def role_delete(self, message: list) -> None:
        role = value_of(message, FIELD_ROLE_DELETE_ROLE)
        if self.enabled and role == ROOT:
            raise AuthRefusal(CODE_INVALID_AUTH_MGMT)
        self.load_role(role)  # refuses an unknown role
        self.tree.delete(ROLE + role)
        for name, record in self.tree.scan(USER):
            account = StoredUser(name, record)
            if role in account.roles:
                account.roles.remove(role)
                self.store(account)
        self.bump_revision()

    def role_grant_permission(self, message: list) -> None:
        """Adds a permission, which replaces all those with the same range.

        Format 2 has etcd's bug (etcd#21845): it compares only the first permission with the same
        key. So a role can hold one range several times.
        """
        given = [
            value
            for field, value in message
            if field == FIELD_ROLE_GRANT_PERMISSION_PERM and isinstance(value, bytes)
        ]
        if not given:
            raise AuthRefusal(CODE_PERMISSION_NOT_GIVEN)
        parts = parse(given[-1])
        key = value_of(parts, FIELD_PERMISSION_KEY)
        end = value_of(parts, FIELD_PERMISSION_RANGE_END)
        # An empty end means one key, and a zero byte means all following keys.
        if not key or (end and end != b"\0" and key >= end):
            raise AuthRefusal(CODE_INVALID_AUTH_MGMT)
        name = value_of(message, FIELD_ROLE_GRANT_PERMISSION_NAME)
        permissions = self.load_role(name)
        fields = (
            (FIELD_PERMISSION_PERM_TYPE, value_of(parts, FIELD_PERMISSION_PERM_TYPE, default=0)),
            (FIELD_PERMISSION_KEY, key),
            (FIELD_PERMISSION_RANGE_END, end),
        )
        # As in proto3, fields with their default value are not stored.
        new = [(field, value) for field, value in fields if value]
        ranges = [key_range(permission) for permission in permissions]
        replaced = [at for at, granted in enumerate(ranges) if granted == (key, end)]
        if self.format < FORMAT_GRANT_REPLACES:
            # The permissions are sorted by key, so this is the one that etcd's search finds.
            first = next((at for at, (start, _) in enumerate(ranges) if start >= key), None)
            replaced = [first] if first in replaced else []
        if replaced:
            permissions[replaced[0]] = encode_fields(new)
            for at in reversed(replaced[1:]):
                del permissions[at]
        else:
            permissions.append(encode_fields(new))
            permissions.sort(key=lambda permission: key_range(permission)[0])
        self.store_role(name, permissions)
        self.bump_revision()

    def role_revoke_permission(self, message: list) -> None:
        name = value_of(message, FIELD_ROLE_REVOKE_PERMISSION_ROLE)
        wanted = (
            value_of(message, FIELD_ROLE_REVOKE_PERMISSION_KEY),
            value_of(message, FIELD_ROLE_REVOKE_PERMISSION_RANGE_END),
        )
        permissions = self.load_role(name)
        left = [permission for permission in permissions if key_range(permission) != wanted]
        if len(left) == len(permissions):
            raise AuthRefusal(CODE_PERMISSION_NOT_GRANTED)
        self.store_role(name, left)
        self.bump_revision()

    # --- tokens

    def tokens(self, message: list) -> None:
        """Applies kvnodepb.TokenChanges, which lists issued, used and expired tokens."""
        for field, change in message:
            parts = parse(change) if isinstance(change, bytes) else []
            token = value_of(parts, FIELD_TOKEN_SHA256)
            number = value_of(parts, FIELD_TOKEN_USER, default=0)
            last_used_index = value_of(parts, FIELD_TOKEN_STAMP, default=0)
            idle = value_of(parts, FIELD_TOKEN_IDLE_MS, default=0)
            if len(token) != TOKEN_BYTES or number >> 32 or idle >> 32:
                raise AuthRefusal(CODE_MALFORMED)
            record = self.tree.get(TOKEN + token)
            if field == FIELD_TOKEN_CHANGES_GIVEN:
                self.issue_token(token, number)
            elif record is not None and field == FIELD_TOKEN_CHANGES_USED:
                self.put_token(token, self.pop_token(token, record), idle)
            elif record is not None and token_last_used(record) == last_used_index:
                # An expiry counts only if no use was logged meanwhile, which changes
                # last_used_index.
                self.revoke_token(token, record)

    def issue_token(self, token: bytes, number: int) -> None:
        """Stores a new token, unless the user has since been deleted or changed its password."""
        record = self.tree.get(number_key(number))
        if not self.enabled:
            raise AuthRefusal(CODE_AUTH_NOT_ENABLED)
        if record is None:
            raise AuthRefusal(CODE_AUTH_FAILED)
        token_count, name = decode_number(record)
        if token_count >= TOKENS_PER_USER_MAX:
            prefix = oldest_prefix(number)
            rest, _ = self.tree.scan(prefix, limit=1)[0]
            oldest = token_in_key(prefix + rest)
            self.revoke_token(oldest, self.tree.get(TOKEN + oldest))
            report_limit("tokens", user=log_text(name))
        self.count_tokens(number, more=1)
        self.put_token(token, number, idle=0)

    def put_token(self, token: bytes, number: int, idle: int) -> None:
        self.tree.put(TOKEN + token, encode_token(number, self.index, idle))
        self.tree.put(oldest_key(number, self.index, token), OLDEST_VALUE)

    def count_tokens(self, number: int, more: int) -> None:
        key = number_key(number)
        token_count, name = decode_number(self.tree.get(key))
        self.tree.put(key, encode_number(token_count + more, name))

    def pop_token(self, token: bytes, record: bytes) -> int:
        number, last_used_index, _ = decode_token(record)
        self.tree.delete(oldest_key(number, last_used_index, token))
        self.tree.delete(TOKEN + token)
        return number

    def revoke_token(self, token: bytes, record: bytes) -> None:
        self.count_tokens(self.pop_token(token, record), more=-1)


RULES = {
    KIND_TOKENS: AuthChange.tokens,
    KIND_AUTH_ENABLE: AuthChange.enable,
    KIND_AUTH_DISABLE: AuthChange.disable,
    KIND_USER_ADD: AuthChange.user_add,
    KIND_USER_DELETE: AuthChange.user_delete,
    KIND_USER_CHANGE_PASSWORD: AuthChange.user_change_password,
    KIND_USER_GRANT_ROLE: AuthChange.user_grant_role,
    KIND_USER_REVOKE_ROLE: AuthChange.user_revoke_role,
    KIND_ROLE_ADD: AuthChange.role_add,
    KIND_ROLE_DELETE: AuthChange.role_delete,
    KIND_ROLE_GRANT_PERMISSION: AuthChange.role_grant_permission,
    KIND_ROLE_REVOKE_PERMISSION: AuthChange.role_revoke_permission,
}


cdef Status auth_execute(
    StoreTxn txn, int kind, kv_slice body, uint64_t index, int format, uint64_t *epoch, Code *code
) noexcept nogil:
    """Executes one request from the Raft log. A refused request sets *code and writes nothing.

    *epoch is the auth revision << 1, plus 1 if authentication is on.
    """
    with gil:
        try:
            change = AuthChange(auth_tree(txn), epoch[0], index, format)
            RULES[kind](change, parse(body.p[:body.n] if body.n else b""))
            epoch[0] = epoch_of(change.revision, change.enabled)
        except AuthRefusal as refusal:
            code[0] = refusal.args[0]
        except CorruptionError:
            return STATUS_CORRUPT
        except Exception:
            log.exception("cannot apply a change to users or roles")
            return STATUS_FAILED
    return STATUS_OK


cdef int64_t user_number(StoreTxn txn, kv_slice name) except -1 nogil:
    """Returns the number of the user with this name, or USER_NOBODY. Errors: DiskError."""
    with gil:
        if not 0 < name.n <= NAME_BYTES_MAX:
            return USER_NOBODY
        return StoredUser(b"", auth_tree(txn).get(USER + name.p[:name.n]) or b"").number


cdef bint user_exists(StoreTxn txn, uint32_t number) except -1 nogil:
    """Returns whether a user has this number now. Errors: DiskError."""
    with gil:
        return auth_tree(txn).get(number_key(number)) is not None

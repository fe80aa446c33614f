"""Signed tokens (JWT), which are verified with a key and not stored.

`--auth-token jwt,...` has etcd's options, signing methods and claims: `username`, `exp`, and
`revision`, which is the auth revision at the time of signing.

The key files are checked every second. A new key invalidates the tokens of the old one. If a
changed file can't be read, the old key stays in use.
"""

import base64
import logging
import math
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import jwt
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization

from kvnode.base.auth_epoch import auth_revision_of
from kvnode.base.codes import USER_INVALID, USER_OLD, USER_UNKNOWN, Code
from kvnode.base.errors import ConfigError
from kvnode.base.files.file_state import file_state
from kvnode.base.text.durations import parse_duration
from kvnode.net.tls.certificate_fields import PEM_BLOCK, decode_certificate
from kvnode.server.gateway.admission.admission import Admission, Login
from kvnode.server.gateway.auth.stored_users import StoredUsers

log = logging.getLogger("gateway")

TTL_DEFAULT = 300.0
METHODS = frozenset(
    [kind + bits for kind in ("HS", "RS", "PS", "ES") for bits in ("256", "384", "512")] + ["EdDSA"]
)
KNOWN_OPTIONS = ("sign-method", "pub-key", "priv-key", "ttl")
# golang-jwt checks only exp and nbf.
CHECKS: Any = {f"verify_{claim}": False for claim in ("iat", "aud", "sub", "jti", "iss")}


def _read_if_named(path: str | None) -> bytes:
    return Path(path).read_bytes() if path else b""


def _private_key(der: bytes) -> Any:
    return serialization.load_der_private_key(der, None)


def _certified_key(der: bytes) -> Any:
    return serialization.load_der_public_key(decode_certificate(der).public_key)


def _load_key(name: str, data: bytes, *loaders: Callable[[bytes], Any]) -> Any:
    """Return the first key in a PEM file. As in etcd, a block's label does not matter.
    Raises ValueError."""
    for _, body in PEM_BLOCK.findall(data):
        for load in loaders:
            with suppress(ValueError, TypeError, UnsupportedAlgorithm):
                return load(base64.b64decode(body))
    kinds = "private key without a password" if name == "priv-key" else "public key or certificate"
    raise ValueError(f"{name} contains no {kinds} in PEM")


def parse_options(text: str) -> dict[str, str]:
    """Parse and validate `jwt,NAME=VALUE,...`. Raises ConfigError."""
    kind, *pairs = text.split(",")
    options: dict[str, str] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or "=" in value or name in options:
            raise ConfigError(f"--auth-token has a malformed or repeated option: {pair}")
        options[name] = value
    if kind != "jwt":
        raise ConfigError(f"--auth-token must be simple or jwt,..., not {text}")
    if options.get("sign-method") not in METHODS:
        raise ConfigError(f"--auth-token: sign-method must be one of {', '.join(sorted(METHODS))}")
    for name in options.keys() - set(KNOWN_OPTIONS):
        log.warning("--auth-token has an unknown option: %s", name)
    try:
        parse_duration(options.get("ttl") or "5m")
    except ValueError as error:
        raise ConfigError(f"--auth-token: ttl {error}") from None
    return options


class JwtKeys:
    """The keys of --auth-token. `signing_key` is None if tokens are only verified."""

    def __init__(self, options: dict[str, str]) -> None:
        """Read the key files. Raises ConfigError."""
        self.method = options["sign-method"]
        is_secret = self.method.startswith("HS")
        signing: Any = None
        verifying: Any = None
        try:
            private = _read_if_named(options.get("priv-key"))
            public = _read_if_named(options.get("pub-key"))
            if is_secret:
                signing = verifying = private or None
            else:
                if private:
                    signing = _load_key("priv-key", private, _private_key)
                if public:
                    verifying = _load_key(
                        "pub-key", public, serialization.load_der_public_key, _certified_key
                    )
        except (OSError, ValueError, TypeError) as error:
            raise ConfigError(f"--auth-token: a key can't be read: {error}") from None
        if signing is not None and not is_secret:
            if verifying is not None and verifying != signing.public_key():
                raise ConfigError("--auth-token: pub-key does not match priv-key")
            verifying = signing.public_key()
        if verifying is None:
            raise ConfigError("--auth-token names no key: set priv-key or pub-key")
        # As in etcd, any file is a secret. `load` would refuse one in PEM.
        bind = jwt.Key.from_secret if is_secret else jwt.Key.load
        try:
            self.verifying_key = bind(verifying, self.method)
            self.signing_key = None if signing is None else bind(signing, self.method)
            if self.signing_key is not None:
                jwt.encode({}, self.signing_key)  # An RSA key may be too short for the method.
        except (jwt.PyJWTError, ValueError) as error:
            raise ConfigError(f"--auth-token: invalid key for {self.method}: {error}") from None


class SignedTokens:
    """Issues and verifies tokens. `options` comes from `parse_options`."""

    tick_seconds = 1.0

    def __init__(self, admission: Admission, stored: StoredUsers, options: dict[str, str]) -> None:
        self.admission = admission
        self.stored = stored
        self.options = options
        self.ttl = parse_duration(options.get("ttl") or "5m") or TTL_DEFAULT
        self.loaded_states = self.file_states()
        self.keys = JwtKeys(options)

    def file_states(self) -> list[tuple[int, ...]]:
        return [file_state(self.options.get(name, "")) for name in ("priv-key", "pub-key")]

    def auth_revision(self) -> int:
        return auth_revision_of(self.admission.epoch)

    def login_of(self, token: bytes) -> Login:
        """Return the token's user, or USER_INVALID if the token is forged or has expired."""
        try:
            claims = jwt.decode(token, self.keys.verifying_key, options=CHECKS)
            expires = float(claims.get("exp", math.inf))
        except jwt.PyJWTError, ValueError, TypeError, OverflowError, RecursionError:
            return Login(USER_INVALID)
        name = claims.get("username")
        revision = claims.get("revision")
        if not isinstance(name, str) or not isinstance(revision, (int, float)):
            return Login(USER_INVALID)
        stored_user = self.stored.user(name)
        if stored_user is None:
            return Login(USER_UNKNOWN, expires)
        # The auth revision rises with each change to users or roles. A token can't be withdrawn, so
        # this flag makes permission checks refuse one from before the last change.
        old = USER_OLD if revision < self.auth_revision() else 0
        return Login(stored_user.number | old, expires)

    def issue(self, user: int, name: str, done: Callable[[int, str], None]) -> None:
        """Call done(code, token) for an authenticated user. The token is valid if code is OK."""
        if self.keys.signing_key is None:
            done(Code.VERIFY_ONLY, "")
            return
        claims = {
            "username": name,
            "revision": self.auth_revision(),
            "exp": int(time.time() + self.ttl),
        }
        done(Code.OK, jwt.encode(claims, self.keys.signing_key))

    def tick(self, now: float) -> None:
        """Forget expired tokens, and reload the keys if their files have changed."""
        logins = self.admission.logins
        for token in [token for token, login in logins.items() if login.has_expired()]:
            del logins[token]
        states = self.file_states()
        if states != self.loaded_states:
            self.loaded_states = states
            try:
                self.keys = JwtKeys(self.options)
            except ConfigError as error:
                log.error("the new token key can't be used, so the old key stays: %s", error)
                return
            logins.clear()
            log.info("the token key was reloaded; tokens signed with the old key are now invalid")

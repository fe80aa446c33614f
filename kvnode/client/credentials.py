"""How a client proves its identity, and which servers it trusts."""

from __future__ import annotations

import logging
import ssl
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from os import PathLike, fspath
from os.path import isfile
from typing import NamedTuple

from kvnode.base.codes import Code
from kvnode.base.errors import CallerError, SettingError
from kvnode.client.messages import wrong_type

Token = Callable[[], str | Awaitable[str]]
"""A function that returns a new authentication token."""
TLS_FIELDS = "cacert", "cert", "key", "insecure"
CURVE_FIELDS = "curve_key", "curve_server_key"


class Credentials(NamedTuple):
    """Certificates and keys for TLS, mTLS and CURVE. Omit the fields that you don't need.

    A client rejects a field that has no effect on one of its endpoints. It reads the files for
    each new connection, so you can rotate them in place.

    cacert, cert, key: paths of PEM files for https:// endpoints. Without cacert, the system's
        certificate authorities are trusted.
    curve_key: the path of the client's secret key (`kvnode zmq-key`) for tcp:// endpoints.
    curve_server_key: the server's public key itself, not a path.
    insecure: skip the verification of server certificates. Use this only in tests.
    """

    cacert: str = ""
    cert: str = ""
    key: str = ""
    curve_key: str = ""
    curve_server_key: str = ""
    insecure: bool = False

    def checked(self) -> Credentials:
        """Returns a copy whose paths are strings. Errors: TypeError for a field of a wrong type."""
        fields = {}
        for name, value in self._asdict().items():
            fields[name] = fspath(value) if isinstance(value, PathLike) else value
            kind = type(self._field_defaults[name])
            if not isinstance(fields[name], kind):
                raise wrong_type(f"given a {kind.__name__} as {name}", value)
        return Credentials(**fields)

    @property
    def imply_tls(self) -> bool:
        """Whether a field is set that only applies to https:// endpoints."""
        return any(getattr(self, name) for name in TLS_FIELDS)

    def encrypts(self, scheme: str) -> bool:
        """Whether a connection to an endpoint with this scheme is encrypted."""
        return scheme == "https" or (scheme == "tcp" and bool(self.curve_key))

    def unused(self, scheme: str) -> dict[str, str]:
        """Returns the fields that are set but have no effect with this scheme, and why."""
        reasons: dict[str, str] = {}
        if scheme != "https":
            reasons |= dict.fromkeys(TLS_FIELDS, "it needs https://")
        elif self.insecure:
            reasons["cacert"] = "certificate verification is disabled"
        if scheme != "tcp":
            reasons |= dict.fromkeys(CURVE_FIELDS, "it needs tcp://")
        elif not self.curve_key:
            reasons["curve_server_key"] = "it needs your own key as `curve_key`"
        return {name: why for name, why in reasons.items() if getattr(self, name)}

    def require_effect(self, scheme: str) -> None:
        """Raises CallerError if a field has no effect on endpoints with this scheme."""
        for name, why in self.unused(scheme).items():
            risk = "" if self.encrypts(scheme) else ". The connection would not be encrypted"
            raise SettingError(f"the setting {name} has no effect on {scheme}://: {why}{risk}")

    def curve_keys(self) -> tuple[str, str] | None:
        """Returns the client's secret key and the server's key, if any. Errors: CallerError."""
        if not self.curve_key:
            return None
        from kvnode.base.connections.curve_keys import is_key, read_key

        secret = read_key(self.curve_key)
        if not is_key(self.curve_server_key):
            raise SettingError(
                "a CURVE key needs the server's public key too: pass its 40 "
                "characters as `curve_server_key`"
            )
        return secret, self.curve_server_key

    def context(self, protocol: str = "h2") -> ssl.SSLContext:
        """Creates the TLS context for https://, which offers `protocol`. Errors: CallerError."""
        from kvnode.base.connections.system_cas import add_system_cas

        if self.key and not self.cert:
            raise SettingError(
                f"the client key {self.key} needs its certificate: pass that as `cert`"
            )
        with _loading("the CA certificates", self.cacert):
            context = ssl.create_default_context(cafile=self.cacert or None)
        if not self.cacert:
            add_system_cas(context)
        if self.cert:
            with _loading("the client certificate and its key", self.cert, self.key):
                context.load_cert_chain(self.cert, self.key or None)
        # As in Go, an intermediate CA can be trusted, and a chain needs no optional extensions.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if self.insecure:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        context.set_alpn_protocols([protocol])
        return context


class CredentialCache[T]:
    """Caches the result of `load`, such as a TLS context, until the credential files change.

    Loading can be slow, or ask for a passphrase. Comparing the files does neither.
    """

    def __init__(self, credentials: Credentials, load: Callable[[], T]) -> None:
        self._paths = credentials.cacert, credentials.cert, credentials.key, credentials.curve_key
        self._load = load
        self._loaded: tuple[list[bytes], T] | None = None  # the files' contents, and the result
        self._warning = ""

    def current(self) -> T:
        """Returns the result for a new connection.

        While the files are invalid, as in the middle of a renewal, this is the previous result.
        Errors: CallerError if there is none.
        """
        contents = [_read_regular_file(path) for path in self._paths]
        try:
            if self._loaded is None or self._loaded[0] != contents:
                self._loaded = contents, self._load()
            self._warning = ""
        except CallerError as error:
            if self._loaded is None:
                raise
            if self._warning != str(error):
                self._warning = str(error)
                log = logging.getLogger("kvnode.client")
                log.warning("still using the previous credentials: %s", error)
        return self._loaded[1]

    def clear(self) -> None:
        self._loaded = None


def _read_regular_file(path: str) -> bytes:
    """Returns b"" for an unreadable file, and for a pipe, which can be read only once."""
    if isfile(path):
        with suppress(OSError), open(path, "rb") as file:
            return file.read()
    return b""


@contextmanager
def _loading(what: str, *paths: str) -> Iterator[None]:
    """Explains why PEM files can't be loaded. The errors of `ssl` name no file."""
    files = " and ".join(filter(None, paths))
    try:
        yield
    except ssl.SSLError as error:
        why = (
            "they don't belong together"
            if error.reason == "KEY_VALUES_MISMATCH"
            else "not found in PEM format; check that no file is missing or swapped"
        )
        raise CallerError(f"cannot load {what} from {files}: {why}") from error
    except OSError as error:
        raise CallerError(f"cannot load {what} from {files}: {error.strerror}") from error


TOKEN_REFUSED = frozenset({Code.INVALID_AUTH_TOKEN, Code.AUTH_OLD_REVISION, Code.USER_EMPTY})
"""Refusals that a new login may fix. USER_EMPTY means authentication was off at the last login."""


class Login:
    """The source of a client's token: a user and password, a function, or a fixed token."""

    def __init__(self, user: str = "", password: str = "", token: str | Token = "") -> None:
        if password and not user:
            raise SettingError("a password has no effect without `user`")
        if user and token:
            raise CallerError("a token has no effect together with a user: give only one of them")
        self.user = user
        self.password = password
        self.token = token if callable(token) else token.strip()  # a file adds a newline
        self.renews = bool(user) or callable(token)  # a refused token can be replaced

    async def fetch_token(self) -> str:
        """Returns the fixed token, or the result of the token function."""
        token = self.token() if callable(self.token) else self.token
        if isinstance(token, Awaitable):
            token = await token
        if not isinstance(token, str):
            raise TypeError(f"the token function must return a str, not {type(token).__name__}")
        return token.strip()

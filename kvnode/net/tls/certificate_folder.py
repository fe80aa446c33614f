"""The folder in which `kvnode cert` keeps two CAs, and the certificates that they have signed.

    ca.crt, ca.key              the CA of the client port
    peer-ca.crt, peer-ca.key    the CA of the peer port
    members/NAME/               server.crt, peer.crt, their keys, and copies of both CAs' .crt
    users/NAME/                 client.crt, its key, and a copy of ca.crt
    settings/NAME.env           the settings of each initial member

Invariants:
  1. No key is overwritten, not even by two runs at once.
  2. Nothing is written until all certificates have been signed.
  3. A key is durable before its certificate. So a second run finishes an interrupted one.
  4. Only a certificate that this folder's CA has signed is replaced.
  5. A user's certificate can't act as a member, and a member's can't log in as a user.
  6. A new certificate keeps the hosts of the old one, and its lifetime unless another is given.
"""

import os
from collections.abc import Collection, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes as PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID

from kvnode.base.connections.peer_certificate import common_name
from kvnode.base.errors import ConfigError
from kvnode.base.files.atomic_file import atomic_file, sync_and_close
from kvnode.base.files.file_types import exists, is_folder
from kvnode.base.files.safe_paths import locate
from kvnode.base.limits import CA_VALID_DAYS, CERTIFICATE_VALID_DAYS
from kvnode.net.tls.certificate_fields import names_of
from kvnode.net.tls.certificates import certificates_in
from kvnode.net.tls.issuing import Authority, PrivateKey, encode_key, lifetime_of, new_key


class _Kind(NamedTuple):
    """A kind of certificate. In its `pattern`, the star is the name of a member or a user."""

    pattern: str
    ca: str
    uses: tuple[x509.ObjectIdentifier, ...]


_SERVER = _Kind("members/*/server.crt", "ca", (ExtendedKeyUsageOID.SERVER_AUTH,))
_CLIENT = _Kind("users/*/client.crt", "ca", (ExtendedKeyUsageOID.CLIENT_AUTH,))
_PEER = _Kind("members/*/peer.crt", "peer-ca", _SERVER.uses + _CLIENT.uses)
_KINDS = (_SERVER, _PEER, _CLIENT)


class Outcome(NamedTuple):
    """What happens to a certificate, or to a file with settings."""

    action: str
    """It is "created", "renewed", "replaced" or "kept"."""
    path: Path
    certificate: x509.Certificate | None


class CertificateFolder:
    """Collects changes until `write`. New certificates of members and users last for `valid_for`.
    If that is None, they last as long as those that they replace.

    Names must be valid file names. All methods may raise ConfigError and OSError.
    """

    def __init__(self, path: Path, valid_for: timedelta | None) -> None:
        self._path = path
        self._now = datetime.now(UTC)
        self._valid_for = valid_for
        self._authorities: dict[str, Authority] = {}
        self._new_keys: dict[Path, PrivateKey] = {}
        self._outcomes: dict[Path, Outcome] = {}
        self._settings: dict[Path, str] = {}

    def add_member(self, name: str, hosts: set[str]) -> None:
        """Creates what a member lacks, and the CAs if this is the first member."""
        for kind in (_SERVER, _PEER):
            is_unused = not any(self._files(sibling) for sibling in _KINDS if sibling.ca == kind.ca)
            if is_unused and not exists(self._ca_path(kind.ca)):
                self._key_for(self._ca_path(kind.ca), may_create=True)
            self._add(kind, name, hosts)

    def cluster_token(self) -> str:
        """Returns a text that differs for each pair of CAs. Call `add_member` first."""
        return self._authority(_PEER.ca).id

    def add_settings(self, name: str, text: str) -> None:
        """Creates an initial member's settings. A later member gets none: it must not bootstrap."""
        path = self._path / "settings" / f"{name}.env"
        if not self._files(_SERVER) and not os.path.lexists(path):
            self._settings[path] = text

    def add_user(self, name: str) -> None:
        """Creates what a user lacks. It creates no CA, because no member would trust that."""
        self._add(_CLIENT, name, set())

    def renew(self, names: Collection[str]) -> None:
        """Renews the certificates of these members and users. Without names, it renews all of
        them and the CAs. It needs no keys but those of the CAs."""
        kind_by_path = {path: kind for kind in _KINDS for path in self._files(kind)}
        unknown = sorted(set(names) - {path.parent.name for path in kind_by_path})
        if unknown or not kind_by_path:
            raise ConfigError(f"{self._path} has no member or user {', '.join(unknown)}".rstrip())
        for path, kind in kind_by_path.items():
            if names and path.parent.name not in names:
                continue
            if not names:
                self._renew_ca(kind.ca)
            old = self._read_own(path, kind.ca)
            name = common_name(names_of(der_of(old)))
            if name != path.parent.name or _uses_of(old) != kind.uses:
                raise ConfigError(f"{path} was made for another name or purpose: remove it")
            new = self._sign(kind, name, old.public_key(), hosts_of(der_of(old)), old)
            self._outcomes[path] = Outcome("renewed", path, new)

    def write(self) -> Iterator[Outcome]:
        """Writes the changes, and yields each outcome once it is durable."""
        for path, key in self._new_keys.items():
            _write_key(path, key)
        for path, text in self._settings.items():
            with locate(path, follow_last=False, make_folders=True):
                _write_public(path, text.encode())
            yield Outcome("created", path, None)
        for outcome in self._outcomes.values():
            if outcome.certificate and outcome.action != "kept":
                _write_public(outcome.path, outcome.certificate.public_bytes(Encoding.PEM))
            yield outcome
        for kind in _KINDS:
            if kind.ca in self._authorities:
                original = self._ca_path(kind.ca)
                for path in self._files(kind):
                    _write_public(path.with_name(original.name), original.read_bytes())

    def _files(self, kind: _Kind) -> list[Path]:
        # glob would leave out a folder that it can't read, and its certificates would expire.
        parent, _, name = kind.pattern.split("/")
        folders = (self._path / parent).iterdir() if is_folder(self._path / parent) else ()
        return sorted(filter(exists, (folder / name for folder in folders)))

    def _ca_path(self, ca: str) -> Path:
        return self._path / f"{ca}.crt"

    def _add(self, kind: _Kind, name: str, hosts: set[str]) -> None:
        path = self._path / kind.pattern.replace("*", name)
        key = self._key_for(path, may_create=True).public_key()
        old = self._read_own(path, kind.ca) if exists(path) else None
        new = self._sign(kind, name, key, hosts, old)
        if old is None:
            self._outcomes[path] = Outcome("created", path, new)
        elif lost := ", ".join(sorted(hosts_of(der_of(old)) - hosts)):
            raise ConfigError(
                f"{path} would no longer be valid for {lost}: list all hosts of {name}. To drop "
                "one, first remove its server.crt and peer.crt, and check its settings"
            )
        elif _contents(old) == _contents(new) and old.not_valid_after_utc > self._now:
            self._outcomes[path] = Outcome("kept", path, old)
        else:
            self._outcomes[path] = Outcome("replaced", path, new)

    def _sign(
        self, kind: _Kind, name: str, key: PublicKey, hosts: set[str], old: x509.Certificate | None
    ) -> x509.Certificate:
        """It also renews the CA, if that would expire before the new certificate."""
        default = lifetime_of(old) if old else timedelta(days=CERTIFICATE_VALID_DAYS)
        end = self._now + (self._valid_for or default)
        ca_path = self._ca_path(kind.ca)
        if not exists(ca_path) or self._read_own(ca_path, kind.ca).not_valid_after_utc < end:
            self._renew_ca(kind.ca)
        return self._authority(kind.ca).sign(name, key, hosts, kind.uses, end)

    def _renew_ca(self, ca: str) -> None:
        path = self._ca_path(ca)
        new = self._authority(ca).sign_itself(self._now + timedelta(days=CA_VALID_DAYS))
        self._outcomes[path] = Outcome("renewed" if exists(path) else "created", path, new)

    def _authority(self, ca: str) -> Authority:
        if ca not in self._authorities:
            key = self._key_for(self._ca_path(ca), may_create=False)
            self._authorities[ca] = Authority(ca, key, self._now)
        return self._authorities[ca]

    def _key_for(self, certificate_path: Path, may_create: bool) -> PrivateKey:
        path = certificate_path.with_suffix(".key")
        if path not in self._new_keys:
            if os.path.lexists(path):
                return _read_key(path)
            if not may_create:
                raise ConfigError(
                    f"the CA's key {path} is missing: put it back, or check --certs-dir. "
                    "New CAs are created only in a new folder, with --members"
                )
            self._new_keys[path] = new_key()
        return self._new_keys[path]

    def _read_own(self, path: Path, ca: str) -> x509.Certificate:
        certificate, *others = certificates_in(str(path))
        if others or not self._authority(ca).has_signed(certificate.der):
            raise ConfigError(
                f"{path} was not made by `kvnode cert` with {self._path / ca}.key: "
                "put the right files back, or name a new folder with --certs-dir"
            )
        return x509.load_der_x509_certificate(certificate.der)


def hosts_of(der: bytes) -> set[str]:
    """Returns the host names and IP addresses in a certificate. Errors: ValueError."""
    return {host for _, host in names_of(der)["subjectAltName"]}


def der_of(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(Encoding.DER)


def _contents(certificate: x509.Certificate) -> tuple[object, ...]:
    """The extensions have the hosts, and the ID of the key."""
    return certificate.subject, lifetime_of(certificate), *certificate.extensions


def _uses_of(certificate: x509.Certificate) -> tuple[x509.ObjectIdentifier, ...]:
    values = (extension.value for extension in certificate.extensions)
    return next((tuple(value) for value in values if isinstance(value, x509.ExtendedKeyUsage)), ())


def _read_key(path: Path) -> PrivateKey:
    try:
        key = load_pem_private_key(path.read_bytes(), password=None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, PrivateKey):
        raise ConfigError(
            f"{path} is not an unencrypted ECDSA key, and is never overwritten: move it away, "
            "or name a new folder with --certs-dir"
        )
    return key


def _write_key(path: Path, key: PrivateKey) -> None:
    with locate(path, follow_last=False, make_folders=True) as location:
        fd = location.open(os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        try:
            with open(fd, "wb") as file:
                file.write(encode_key(key))
                sync_and_close(file)
        except BaseException:
            os.unlink(location.name, dir_fd=location.folder)
            raise
        location.sync_folder()


def _write_public(path: Path, data: bytes) -> None:
    old = path.read_bytes() if exists(path) else b""
    if b"PRIVATE KEY" in old:  # some programs want both in one file
        raise ConfigError(f"{path} holds a key, so it is not overwritten: move it away")
    if old != data:
        with atomic_file(path, shared=True, keep_access=True, mode=0o644) as file:
            file.write(data)

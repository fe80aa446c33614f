"""Encrypts and decrypts with age (https://age-encryption.org).

In age's terms, a recipient is a public key, and an identity is a private key. Whoever stores
backups needs only recipients. Any one of their identities decrypts.

Invariant: no message shows a private key, even one that was passed in the wrong place.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pyrage

from kvnode.base.errors import CallerError, CorruptionError

_SECRET = "AGE-SECRET-KEY-"
_HEADER_BYTES_MAX = 32 << 10
"""The header lists the recipients, and the time to read it grows with the square of its size."""


class NoKeyError(CallerError):
    """A file is encrypted, and no identity is given, or none that fits."""

    def __init__(self, problem: str, flag_advice: str) -> None:
        self.flag_text = f"{problem}; {flag_advice}"
        super().__init__(f"{problem}; pass keys=AgeKeys(identity_files=[...]) to Archive")


class AgeKeys:
    """The recipients of new files, and the identities for reading. Both may be absent.

    `recipients` are age's or SSH's public keys. `identity_files` come from `age-keygen` or
    `ssh-keygen`, and have no passphrase. Errors: CallerError.
    """

    def __init__(self, recipients: Iterable[str] = (), identity_files: Iterable[str] = ()) -> None:
        self._recipients = [_parse_recipient(text.strip()) for text in recipients]
        self._identities = [key for path in identity_files for key in _read_identities(path)]
        self.encrypts = bool(self._recipients)
        self.decrypts = bool(self._identities)
        # Half leaves room for the random padding that age adds to a header.
        if self.encrypts and len(self.encrypt(b"")) > _HEADER_BYTES_MAX // 2:
            raise CallerError("there are too many recipients; about 150 keys of age fit")

    def encrypt(self, data: bytes) -> bytes:
        """Returns an age file for all recipients. It differs on every call."""
        return bytes(pyrage.encrypt(data, self._recipients))

    def decrypt(self, data: bytes, name: str) -> bytes:
        """Decrypts the age file called `name`. Errors: NoKeyError, CorruptionError."""
        if not self.decrypts:
            raise NoKeyError(
                f"{name} is encrypted, and no private key is given",
                "name the key's file with --identity or KVNODE_IDENTITY",
            )
        if not data.startswith(b"age-") or b"\n--- " not in data[:_HEADER_BYTES_MAX]:
            raise CorruptionError("this file cannot be decrypted (its header is invalid)", name)
        try:
            return bytes(pyrage.decrypt(data, self._identities))
        except pyrage.DecryptError as error:
            if "No matching keys" not in str(error):
                raise CorruptionError(f"this file cannot be decrypted ({error})", name) from None
        raise NoKeyError(
            f"the private key does not fit: {name} is encrypted to other recipients",
            "pass --identity once for each key that may have been in use then",
        )


def _parse_recipient(text: str) -> Any:
    if _SECRET in text.upper() or "PRIVATE KEY" in text:
        raise CallerError(
            "a recipient is a private key; give its public key, which `age-keygen -y FILE` prints"
        )
    kind = pyrage.ssh if text.startswith("ssh-") else pyrage.x25519
    try:
        return kind.Recipient.from_str(text)
    except pyrage.RecipientError:
        raise CallerError(
            f'the recipient "{text}" is not a public key; give one that '
            "`age-keygen` printed (age1...), or an SSH key (ssh-...)"
        ) from None


def _read_identities(path: str) -> list[Any]:
    if _SECRET in path.upper() or "PRIVATE KEY" in path:
        raise CallerError("the identity is a private key itself; give the name of its file")
    try:
        data = Path(path).read_bytes()
        if b"PRIVATE KEY-----" in data:
            return [pyrage.ssh.Identity.from_buffer(data)]
        lines = [line.strip() for line in data.decode(errors="replace").splitlines()]
        keys = [line for line in lines if line and not line.startswith("#")]
        if keys:
            return [pyrage.x25519.Identity.from_str(key) for key in keys]
    except OSError as error:
        raise CallerError(f"cannot read the identity {path}: {error.strerror}") from None
    except pyrage.IdentityError:
        pass
    raise CallerError(
        f"{path} is not a private key from `age-keygen` or `ssh-keygen`; if it has a "
        "passphrase, decrypt it first: in a shell, pass <(age -d FILE)"
    )

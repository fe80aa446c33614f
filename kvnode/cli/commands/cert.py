"""The `cert` commands. They import `cryptography` only when they run, because it is an extra."""

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

from kvnode.base.connections.peer_certificate import common_name
from kvnode.base.extras import need
from kvnode.base.files.file_types import is_folder
from kvnode.base.limits import CA_VALID_DAYS, CERTIFICATE_VALID_DAYS, COMMON_NAME_BYTES_MAX
from kvnode.base.text.log_text import log_text
from kvnode.cli.fault import EXIT_ARGS, Fault
from kvnode.cli.flags import Args, Flag, command, output_path, seconds
from kvnode.cli.output.stdio import write_line
from kvnode.config.bootstrap_settings import bootstrap_settings

if TYPE_CHECKING:
    from kvnode.net.tls.certificate_folder import CertificateFolder

_LABEL = r"(?!-)[a-z0-9_-]{1,63}(?<!-)"
# A last label of only digits is a mistyped address.
_HOST_NAME = re.compile(rf"(?=.{{1,253}}$)(\*\.)?({_LABEL}\.)*+(?![0-9]+$){_LABEL}")
_EXAMPLE = "`kvnode cert create --members n1=10.0.0.1,n1=n1.example.org,n2=10.0.0.2 --users root`"

_FOLDER = output_path("certs-dir", "The directory of the certificates", "DIR", default="certs")
_VALID_FOR = seconds(
    "valid-for",
    f"How long a member's or a user's certificate is valid, at most {CA_VALID_DAYS}d  "
    f"[as before, or {CERTIFICATE_VALID_DAYS}d]",
    default=None,
)


@command(
    "",
    Flag(
        "members",
        "Each member with its IP address or host name; repeat a member to give it several",
        metavar="NAME=HOST",
        repeats=True,
    ),
    Flag("users", "Users who get a client certificate", metavar="NAMES", repeats=True),
    _FOLDER,
    _VALID_FOR,
)
def create(args: Args) -> None:
    """Creates two CAs, and the TLS certificates of members and users.

    # Create everything for a new cluster, in the directory certs
    kvnode cert create --members n1=10.0.0.1,n2=10.0.0.2,n3=10.0.0.3 \\
        --users root,shop

    # Add a user later
    kvnode cert create --users alice --valid-for 90d

    # Give a member a host name as well
    kvnode cert create --members n1=10.0.0.1,n1=n1.example.org

    Give each member the directory certs/members/NAME, and each user certs/users/NAME. Keep ca.key
    and peer-ca.key secret. docs/guides/start-a-cluster.md has all steps.

    In a new directory, it also writes certs/settings/NAME.env for each member, with its first host.

    It never overwrites a key, and you can run it again. It replaces a certificate only if that has
    expired, or gets a further host, another key or another lifetime. It does not connect to a
    cluster, so a user also needs `kvnode user add NAME --no-password`.
    """
    members = _parse_members(args.members)
    users = [_check_name(name) for name in _items(args.users)]
    if not members and not users:
        raise Fault("no member and no user is given", EXIT_ARGS, f"as in {_EXAMPLE}")
    folder = _open_folder(args)
    for name, hosts in members.items():
        folder.add_member(name, set(hosts))
    if members:
        first_hosts = {name: hosts[0] for name, hosts in members.items()}
        for name, text in bootstrap_settings(first_hosts, folder.cluster_token()).items():
            folder.add_settings(name, text)
    for name in users:
        folder.add_user(name)
    _write(folder)


@command("[NAME...]", _FOLDER, _VALID_FOR)
def renew(args: Args) -> None:
    """Renews certificates, and keeps their keys, hosts and lifetimes.

    # Renew the CAs, and the certificates of all members and users
    kvnode cert renew

    # Renew only those of one member and one user
    kvnode cert renew n1 alice --valid-for 90d

    Then copy the files to their machines, in any order. Old and new certificates accept each other,
    and a node reloads them without a restart. The old ones stay valid until they expire.
    """
    folder = _open_folder(args)
    folder.renew(args.positional)
    _write(folder)


@command("[PATH...]", _FOLDER)
def list_command(args: Args) -> None:
    """Shows the subject of each certificate, and when it expires.

    # List all .crt files in the directory certs
    kvnode cert list

    # Show one file, which may come from any CA
    kvnode cert list /etc/kvnode/server.crt
    """
    _need_extra()
    from kvnode.net.tls.certificates import certificates_in

    for given in map(Path, args.positional or [args.certs_dir]):
        paths = sorted(given.rglob("*.crt")) if is_folder(given) else [given]
        if not paths:
            raise Fault(f"{given} has no .crt files", hint="name one: `kvnode cert list FILE`")
        for path in paths:
            for certificate in certificates_in(str(path)):
                write_line(_describe(path, certificate.der))


cert = {"create": create, "renew": renew, "list": list_command}


def _need_extra() -> None:
    need("server", "cryptography", "`kvnode cert`")


def _open_folder(args: Args) -> CertificateFolder:
    _need_extra()
    from kvnode.net.tls.certificate_folder import CertificateFolder

    valid_for = timedelta(seconds=args.valid_for) if args.valid_for else None
    if valid_for and valid_for > timedelta(days=CA_VALID_DAYS):
        raise Fault(f"--valid-for can be at most {CA_VALID_DAYS}d, like the CAs", EXIT_ARGS)
    if not args.certs_dir:
        raise Fault("--certs-dir is empty", EXIT_ARGS, "a dot means the current folder")
    return CertificateFolder(Path(args.certs_dir), valid_for)


def _write(folder: CertificateFolder) -> None:
    from kvnode.net.tls.certificate_folder import der_of

    for action, path, certificate in folder.write():
        write_line(f"{action} {_describe(path, der_of(certificate)) if certificate else path}")


def _describe(path: Path, der: bytes) -> str:
    from kvnode.net.tls.certificate_fields import decode_certificate, names_of
    from kvnode.net.tls.certificate_folder import hosts_of

    try:
        names = [common_name(names_of(der)), *sorted(hosts_of(der))]
    except ValueError as error:
        raise Fault(f"{path}: {error}") from None
    shown = ", ".join(log_text(name.encode()) for name in names if name)
    end = decode_certificate(der).expiry
    state = "valid until" if end > datetime.now(UTC) else "EXPIRED since"
    return f"{path}: {shown}; {state} {end:%Y-%m-%d %H:%M:%S %Z}"


def _items(text: str) -> list[str]:
    return [item.strip() for item in text.split(",")] if text else []


def _parse_members(text: str) -> dict[str, list[str]]:
    """Returns the hosts of each member. Errors: Fault."""
    members: dict[str, list[str]] = {}
    for item in _items(text):
        name, equals, host = item.partition("=")
        if not equals:
            raise Fault(f'"{item}" in --members is not NAME=HOST', EXIT_ARGS, f"as in {_EXAMPLE}")
        members.setdefault(_check_name(name), []).append(_parse_host(host))
    return members


def _check_name(name: str) -> str:
    """A name becomes a folder, and a common name."""
    if not re.fullmatch(r"\w[\w.:@+-]*", name) or len(name.encode()) > COMMON_NAME_BYTES_MAX:
        raise Fault(
            f'"{name}" can\'t be the name of a member or a user',
            EXIT_ARGS,
            f"use up to {COMMON_NAME_BYTES_MAX} bytes: letters, digits, and after the first one "
            "also . : @ + -",
        )
    return name


def _parse_host(text: str) -> str:
    """Returns an IP address or a host name in its usual form. Errors: Fault."""
    with suppress(ValueError):
        address = ip_address(text.strip("[]"))
        if not address.is_unspecified and "%" not in text:  # a certificate can't hold a zone
            return str(address)
    name = text.lower().removesuffix(".")
    if not _HOST_NAME.fullmatch(name):
        raise Fault(
            f'"{text}" is not an IP address or a host name at which others can reach a member',
            EXIT_ARGS,
            f"give it without a scheme or a port, as in {_EXAMPLE}",
        )
    return name

"""Certificate chains on which Go and OpenSSL disagree, and similar ones that everybody must refuse.

Every leaf is for both uses on this machine, unless its case is about the use.
"""

from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from kvnode.net.tls.handshake import TlsHandshake
from tests.support.servers.authority import Authority, Certificate

ANY = ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE


class Chains(NamedTuple):
    """One file with the CAs of all cases, and the leaves by description."""

    trusted: Path
    plain: Certificate
    elsewhere: Certificate
    """It is for another host."""
    good: dict[str, Certificate]
    only_go: dict[str, Certificate]
    """etcd accepts these, and OpenSSL does not. docs/reference/security.md lists their kinds."""
    bad_by_reason: dict[str, dict[str, Certificate]]
    """Everybody refuses these. Each key is a pattern for OpenSSL's reason."""

    @property
    def bad(self) -> dict[str, Certificate]:
        return {name: own for cases in self.bad_by_reason.values() for name, own in cases.items()}


def key_usage(*allowed: str) -> x509.KeyUsage:
    """Returns an extension that allows only these usages."""
    names = (
        "digital_signature content_commitment key_encipherment data_encipherment "
        "key_agreement key_cert_sign crl_sign encipher_only decipher_only"
    )
    return x509.KeyUsage(**{name: name in allowed for name in names.split()})


class _Maker:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.root = Authority(folder, "root")
        self.trusted = [self.root.root]
        self.count = 0

    def name(self) -> str:
        self.count += 1
        return f"c{self.count}"

    def ca(self, parent: Authority | None = None, trust: bool = False, **more: Any) -> Authority:
        """Returns a new root CA, or an intermediate one below `parent`."""
        more = {"uses": (), "is_authority": True, "own": parent is None} | more
        made = (parent or self.root).issue(self.name(), **more)
        self.trusted += [made] * trust
        return Authority(self.folder, root=made)

    def renewed(self, old: Authority, parent: Authority | None = None, **more: Any) -> Authority:
        """Returns a CA with the same name and key."""
        name = old.root.made.subject.rfc4514_string().removeprefix("CN=")
        return self.ca(parent, cn=name, key=old.root.secret, **more)

    def leaf(self, issuer: Authority, *sent: Authority, **more: Any) -> Certificate:
        """Returns a certificate whose file also contains `sent`."""
        made = issuer.member(self.name(), **more)
        with made.cert.open("ab") as file:
            file.writelines(authority.root.cert.read_bytes() for authority in sent)
        return made

    def pinned(self, issuer: Authority, *sent: Authority, **more: Any) -> Certificate:
        """Returns a certificate whose authority key id names the issuer's serial number."""
        made = issuer.root.made
        key_id = x509.AuthorityKeyIdentifier(
            b"id", [x509.DirectoryName(made.issuer)], made.serial_number
        )
        return self.leaf(issuer, *sent, more=[key_id], **more)

    def after_renewal(self, **more: Any) -> Authority:
        """Returns a CA of which only the renewed certificate is trusted."""
        old = self.ca(days=(-9, -1))
        self.renewed(old, trust=True, **more)
        return old


def make_chains(folder: Path) -> Chains:
    """Writes the files of all cases."""
    m = _Maker(folder)
    root, old = m.root, m.after_renewal()
    twins = [m.ca(trust=True, cn="twin") for _ in range(2)]
    below, for_any = m.ca(root), m.ca(root, uses=(ANY,))
    key_ids = [x509.SubjectKeyIdentifier(name) for name in (b"new", b"old")]
    kept, ended = m.ca(trust=True, days=(-9, -1)), m.ca(root, days=(-9, -1))
    m.renewed(kept, trust=True)
    short, long = (m.ca(trust=True, cn="path", path_length=length) for length in (0, None))
    below_short, below_long = m.ca(short), m.ca(long)
    successor, forged = m.ca(root, cn="root"), m.ca(cn="root")
    policies = x509.CertificatePolicies(
        [x509.PolicyInformation(x509.ObjectIdentifier("1.2.3.4"), None)]
    )
    with_policies = m.ca(root, critical=[policies])
    only_go = {
        "a renewed CA": m.pinned(old),
        "a renewed CA, and the old one is sent": m.pinned(old, old),
        "a renewed CA, and the old one is kept": m.pinned(kept),
        "an expired and a renewed intermediate CA": m.pinned(ended, ended, m.renewed(ended, root)),
        "a renewed intermediate CA": m.pinned(below, m.renewed(below, root)),
        "a CA renewed with another key id": m.leaf(
            m.after_renewal(more=key_ids[:1]),
            more=[x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(key_ids[1])],
        ),
        "the second of two CAs with one name": m.leaf(twins[1]),
        "another CA with that name allows no intermediate": m.leaf(below_long, below_long),
        "the name of its CA": m.leaf(root, cn="root"),
        "a new CA with the name of the one that signed it": m.leaf(successor, successor),
        "for any use": m.leaf(root, uses=(ANY,)),
        "for any use, with critical policies": m.leaf(
            with_policies, with_policies, uses=(ANY,), critical=[policies]
        ),
        "a CA for any use": m.leaf(for_any, for_any),
    }
    good = {
        "a renewed CA, without its serial number": m.leaf(old),
        "the first of two CAs with one name": m.leaf(twins[0]),
        "an extension that is not strict DER": m.leaf(
            root, more=[x509.UnrecognizedExtension(x509.IssuerAlternativeName.oid, b"\x30\x00")]
        ),
        "a trusted intermediate CA": m.leaf(m.ca(m.ca(), trust=True)),
    }
    mail, no_ca = (ExtendedKeyUsageOID.EMAIL_PROTECTION,), m.ca(old, is_authority=False)
    late, deep = m.ca(old, days=(-9, -1)), m.ca(m.after_renewal(path_length=0))
    other = x509.NameConstraints([x509.DNSName("other.example")], None)
    unknown = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\x05\x00")
    forger, for_mail = m.ca(cn="twin"), m.ca(root, uses=mail)
    bad_by_reason = {
        "certificate signature failure": {
            "a third CA with that name": m.leaf(forger),
            "a third CA with that name, which is sent": m.leaf(forger, forger),
            "CAs with that name that sign each other": m.leaf(
                forged, *(m.renewed(forged) for _ in range(20))
            ),
        },
        "unable to get local issuer": {
            "an unknown CA": m.pinned(m.ca()),
            "an unknown CA, for any use": m.leaf(m.ca(), uses=(ANY,)),
        },
        "self.signed certificate": {
            "signed by itself, with a CA's name": m.leaf(root, cn="twin", own=True),
        },
        "has expired": {
            "expired": m.leaf(old, days=(-9, -1)),
            "the renewed CA has expired": m.leaf(m.after_renewal(days=(-9, -1))),
            "the only CA has expired": m.leaf(m.ca(trust=True, days=(-9, -1))),
            "expired, and the old CA is kept": m.leaf(kept, days=(-9, -1)),
            "an expired intermediate CA": m.leaf(late, late),
        },
        "certificate purpose": {
            "expired, for any use": m.leaf(root, uses=(ANY,), days=(-9, -1)),
            "for another use": m.leaf(old, uses=mail),
            "a CA for another use": m.leaf(for_mail, for_mail),
            "the renewed CA is for another use": m.leaf(m.after_renewal(uses=mail)),
        },
        "unhandled critical extension": {
            "an unknown critical extension": m.leaf(old, critical=[unknown]),
        },
        "permitted subtree violation": {
            "the renewed CA is for other names": m.leaf(m.after_renewal(critical=[other])),
        },
        "invalid CA certificate": {
            "the renewed CA must not sign": m.leaf(m.after_renewal(more=[key_usage("crl_sign")])),
            "signed by a leaf": m.leaf(no_ca, no_ca),
        },
        "path length constraint": {
            "its own CA allows no intermediate": m.leaf(below_short, below_short),
            "a path that is too long": m.leaf(deep, deep),
        },
    }
    trusted = folder / "trusted.pem"
    trusted.write_bytes(b"".join(certificate.cert.read_bytes() for certificate in m.trusted))
    return Chains(
        trusted, m.leaf(root), m.leaf(root, hosts=("n7.example",)), good, only_go, bad_by_reason
    )


def shake(client: TlsHandshake, server: TlsHandshake) -> None:
    while not all([client.step(server.output()), server.step(client.output())]):
        pass

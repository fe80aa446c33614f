"""`kvnode cert`: what its certificates are good for, and what it never overwrites."""

import shutil
import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import product
from pathlib import Path

import pytest

from kvnode.config.loader import load_config
from kvnode.net.tls.certificate_folder import CertificateFolder
from kvnode.net.tls.certificates import certificates_in
from tests.support.clients.commands import Run, ok

CREATE = "cert", "create", "--members=n1=10.0.0.1,n1=N1.example.,n1=[::1]", "--users=ann"
SERVER, PEER, CLIENT = "members/n1/server", "members/n1/peer", "users/ann/client"


@pytest.fixture(autouse=True)
def created(bare: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    ok(bare(*CREATE))


def files(pattern: str = "*.*") -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path().rglob(pattern)}


def handshake(server: str, client: str, ca: str = "certs/ca", host: str = "10.0.0.1") -> None:
    """Runs in memory. Both sides verify as Python 3.13 does by default. Errors: SSLError."""

    def context(purpose: ssl.Purpose, own: str) -> ssl.SSLContext:
        made = ssl.create_default_context(purpose, cafile=f"{ca}.crt")
        made.verify_mode = ssl.CERT_REQUIRED
        made.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
        made.load_cert_chain(f"{own}.crt", f"{own}.key")
        return made

    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = (
        context(ssl.Purpose.SERVER_AUTH, client).wrap_bio(down, up, server_hostname=host),
        context(ssl.Purpose.CLIENT_AUTH, server).wrap_bio(up, down, server_side=True),
    )
    for side in sides * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert all(side.version() for side in sides)


def connect_as_ann(host: str = "10.0.0.1") -> None:
    handshake(f"certs/{SERVER}", f"certs/{CLIENT}", "certs/users/ann/ca", host)


def test_each_certificate_has_one_purpose() -> None:
    issuers = {SERVER: "ca", PEER: "peer-ca", CLIENT: "ca"}
    for server, client, ca in (SERVER, CLIENT, "ca"), (PEER, PEER, "peer-ca"):
        handshake(f"certs/{server}", f"certs/{client}", f"certs/{ca}")
        for other, issuer in issuers.items():
            reason = "certificate purpose" if issuer == ca else "unable to get local issuer"
            for pair in {(other, client), (server, other)} - {(server, client)}:
                with pytest.raises(ssl.SSLCertVerificationError, match=reason):
                    handshake(*(f"certs/{name}" for name in (*pair, ca)))
    connect_as_ann("n1.example")
    connect_as_ann("::1")
    with pytest.raises(ssl.SSLCertVerificationError, match="IP address mismatch"):
        connect_as_ann("10.0.0.2")
    assert {path.stat().st_mode & 0o777 for path in files("*.key")} == {0o600}


def test_a_second_run_changes_only_what_differs(bare: Run) -> None:
    before, keys = files(), files("*.key")
    assert ok(bare(*CREATE)).count(b"kept") == 3 and files() == before
    assert ok(bare(*CREATE, "--members=n1=10.0.0.2")).count(b"replaced") == 2
    connect_as_ann("10.0.0.2")
    assert files("*.key") == keys


def test_old_and_renewed_files_accept_each_other(bare: Run) -> None:
    shutil.copytree("certs", "old")
    before = files()
    ok(bare("cert", "renew"))
    changed = {path for path, data in files().items() if data != before[path]}
    assert changed == set(Path("certs").rglob("*.crt"))
    for server, client, ca in product(("old", "certs"), repeat=3):
        handshake(f"{server}/{SERVER}", f"{client}/{CLIENT}", f"{ca}/ca", "n1.example")
        handshake(f"{server}/{PEER}", f"{client}/{PEER}", f"{ca}/peer-ca")


def test_an_expired_certificate_is_renewed_with_only_the_key_of_its_ca(bare: Run) -> None:
    folder = CertificateFolder(Path("certs"), timedelta(hours=-1))
    folder.renew(["ann"])
    list(folder.write())
    with pytest.raises(ssl.SSLCertVerificationError, match="certificate has expired"):
        connect_as_ann()
    assert b"client.crt: ann; EXPIRED" in ok(bare("cert", "list"))
    Path("certs/peer-ca.key").unlink()
    key = Path(f"certs/{CLIENT}.key").rename("away")
    assert ok(bare("cert", "renew", "ann", "--valid-for=1d")).count(b"renewed") == 1
    key.rename(f"certs/{CLIENT}.key")
    connect_as_ann()


def test_a_lifetime_changes_only_on_request(bare: Run) -> None:
    def days_after(line: str) -> list[int]:
        ok(bare("cert", *line.split()))
        found = (certificates_in(f"certs/{name}.crt")[0] for name in (CLIENT, PEER))
        now = datetime.now(UTC)
        return [round((certificate.expiry - now) / timedelta(days=1)) for certificate in found]

    assert days_after("create --users=ann --valid-for=1d") == [1, 365]
    assert days_after("renew n1 --valid-for=3650d") == [1, 3650]
    assert days_after("renew") == [1, 3650]
    Path(f"certs/{CLIENT}.key").unlink()
    assert days_after("create --users=ann") == [1, 3650]


def settings(path: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in Path(path).read_text().splitlines() if "=" in line)


def test_the_settings_bootstrap_one_cluster_with_a_token_of_its_own(bare: Run) -> None:
    ok(bare("cert", "create", "--certs-dir=new", "--members=a=fd00::1,b=z.example,b=10.0.0.2"))
    a, b = (load_config([], settings(f"new/settings/{name}.env")).config for name in "ab")
    cluster = "a=https://[fd00::1]:2380,b=https://z.example:2380"
    assert a.initial_cluster == b.initial_cluster == cluster
    assert a.listen_peer_urls == ("https://0.0.0.0:2380",)
    other_token = settings("certs/settings/n1.env")["ETCD_INITIAL_CLUSTER_TOKEN"]
    assert a.initial_cluster_token == b.initial_cluster_token != other_token


def test_only_initial_members_with_hosts_of_their_own_get_settings(bare: Run) -> None:
    Path("certs/settings/n1.env").write_text("edited")
    before = files("*.env")
    ok(bare("cert", "create", "--members=n2=b"))
    ok(bare("cert", "create", "--members=a=x,b=x", "--certs-dir=shared"))
    ok(bare("cert", "create", "--members=a=*.x", "--certs-dir=wildcard"))
    shutil.rmtree("certs/members")
    ok(bare(*CREATE))
    assert files("*.env") == before


def test_the_longest_name_and_time(bare: Run) -> None:
    ok(bare("cert", "create", "--users", "é" * 32, "--valid-for=3650d"))
    (own,) = certificates_in(f"certs/users/{'é' * 32}/client.crt")
    (ca,) = certificates_in("certs/members/n1/ca.crt")
    assert own.expiry <= ca.expiry


def test_any_missing_certificate_or_key_but_the_key_of_a_ca_is_created_again(bare: Run) -> None:
    for path in [*files("*.crt"), *Path("certs").glob("*/*/*.key")]:
        path.unlink()
        keys = files("*.key")
        ok(bare(*CREATE))
        connect_as_ann()
        assert path.exists() and keys.items() <= files().items()


def test_two_runs_at_once_overwrite_no_key(bare: Run) -> None:
    slower = CertificateFolder(Path("new"), timedelta(days=1))
    slower.add_member("n1", {"a"})
    ok(bare(*CREATE, "--certs-dir=new"))
    before = files()
    with pytest.raises(FileExistsError):
        list(slower.write())
    assert files() == before


def refusal(bare: Run, *words: str) -> str:
    before = files()
    done = bare("cert", *words)
    assert done.status and files() == before
    return done.err


def test_a_ca_that_is_locked_away_is_not_replaced(bare: Run) -> None:
    for name in "peer-ca.key", "peer-ca.crt":
        Path("certs", name).unlink()
        assert "peer-ca.key is missing" in refusal(bare, "create", "--members=n2=b")
        assert "peer-ca.key is missing" in refusal(bare, "renew")


def test_planted_files_are_neither_signed_nor_overwritten(bare: Run) -> None:
    shutil.copytree("certs/users/ann", "certs/users/root")
    assert "another name" in refusal(bare, "renew", "root")
    ok(bare(*CREATE, "--certs-dir=other"))
    shutil.copy(f"other/{CLIENT}.crt", "certs/users/ann")
    assert "was not made by" in refusal(bare, "renew", "ann")
    with open(f"certs/{SERVER}.crt", "a") as both:
        both.write(Path(f"certs/{SERVER}.key").read_text())
    assert "holds a key" in refusal(bare, "renew", "n1")
    Path(f"certs/{PEER}.key").write_text("")
    assert "never overwritten" in refusal(bare, *CREATE[1:])
    shutil.copy("other/ca.key", "certs")
    assert "was not made by" in refusal(bare, "create", "--users=bob")


def test_wrong_arguments_write_nothing(bare: Run) -> None:
    for host in "", "0.0.0.0", "10.0.0.256", "a:2379", "https://a", "a..b", "fe80::1%eth0", "é":
        assert "host name" in refusal(bare, "create", f"--members=n2=b,n3={host}")
    for name in "", "..", "a/b", "a\n1", "*", "a" * 65:
        assert "can't be the name" in refusal(bare, "create", f"--users=bob,{name}")
    for line, text in {
        "create": "no member and no user",
        "create --members=n2=a,b": "not NAME=HOST",
        "create --users=bob --certs-dir=typo": "check --certs-dir",
        "create --members=n2=a --certs-dir=": "is empty",
        "create --members=n1=n1.example": "no longer be valid for 10.0.0.1, ::1",
        "renew --valid-for=3650d1s": "at most 3650d",
        "renew ann bob": "no member or user bob",
        "renew --certs-dir=typo": "no member or user",
        "list certs/ca.key": "certs/ca.key",
    }.items():
        assert text in refusal(bare, *line.split())

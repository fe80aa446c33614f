"""Tests a gateway's JWT signing methods, simple token lifetimes and bcrypt passwords."""

import asyncio
import base64
import datetime
import hmac
import re
import struct
import time
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import jwt
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from kvnode.base.codes import USER_INVALID, USER_OLD, USER_UNKNOWN, Code
from kvnode.base.errors import ConfigError
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.admission.admission import Admission, Login
from kvnode.server.gateway.auth.jwt_tokens import METHODS, JwtKeys, SignedTokens, parse_options
from kvnode.server.gateway.auth.login_queue import LoginAttempt
from kvnode.server.gateway.auth.passwords import PasswordHasher
from kvnode.server.gateway.auth.simple_tokens import TICK_TOKENS_MAX, SimpleTokens, digest
from kvnode.server.gateway.auth.stored_users import NumberedUser

CURVES = {"ES256": ec.SECP256R1, "ES384": ec.SECP384R1, "ES512": ec.SECP521R1}


@cache
def key_of(method: str, name: str) -> Any:
    """Returns a private key. RSA keys are slow to generate, so the RSA methods share them."""
    if method == "EdDSA":
        return ed25519.Ed25519PrivateKey.generate()
    if method in CURVES:
        return ec.generate_private_key(CURVES[method]())
    return rsa.generate_private_key(65537, 2048) if method == "RSA" else key_of("RSA", name)


def write_keys(folder: Path, method: str, name: str = "") -> dict[str, str]:
    """Writes the key files and returns the --auth-token options that refer to them."""
    private, public = folder / f"private{name}", folder / f"public{name}"
    if method.startswith("HS"):
        private.write_bytes(name.encode() + b"secret" * 12)
        return {"sign-method": method, "priv-key": str(private)}
    key = key_of(method, name)
    private.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )
    public.write_bytes(
        key.public_key().public_bytes(
            serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        )
    )
    return {"sign-method": method, "priv-key": str(private), "pub-key": str(public)}


class FakeUsers:
    """A fake user store that contains only the user `al`."""

    def user(self, name: str) -> NumberedUser | None:
        return NumberedUser(5, authpb.User()) if name == "al" else None


def tokens(options: dict[str, str]) -> SignedTokens:
    return SignedTokens(Admission(), FakeUsers(), options)  # type: ignore[arg-type]


def given(made: SignedTokens) -> tuple[int, bytes]:
    out: list[tuple[int, str]] = []
    made.issue(5, "al", lambda code, token: out.append((code, token)))
    ((code, token),) = out
    return code, token.encode()


@pytest.mark.parametrize("method", sorted(METHODS))
def test_each_method_signs_and_verifies(tmp_path: Path, method: str) -> None:
    options = write_keys(tmp_path, method)
    made = tokens(options)
    code, token = given(made)
    assert (code, made.login_of(token).user) == (Code.OK, 5)
    assert made.login_of(token[:-4] + b"AAAA").user == USER_INVALID
    if method[:2] not in ("RS", "PS"):  # generating another RSA key would take a second
        other = tokens(write_keys(tmp_path, method, "other"))
        assert other.login_of(token).user == USER_INVALID
    if "pub-key" in options:
        only = tokens({name: options[name] for name in ("sign-method", "pub-key")})
        assert (given(only)[0], only.login_of(token).user) == (Code.VERIFY_ONLY, 5)


def test_claims(tmp_path: Path) -> None:
    """As in etcd, the claims are user and auth revision. Other algorithms are rejected."""
    options = write_keys(tmp_path, "HS256")
    made, secret = tokens(options), Path(options["priv-key"]).read_bytes()
    good = {"username": "al", "revision": 1, "exp": time.time() + 9}

    def user(method: str = "HS256", **claims: Any) -> int:
        wanted = {name: value for name, value in (good | claims).items() if value is not None}
        return made.login_of(jwt.encode(wanted, jwt.Key.from_secret(secret, method)).encode()).user

    assert user() == user(exp=None) == user(iat=time.time() + 99) == 5
    assert user(revision=0) == 5 | USER_OLD
    assert user(username="eve") == USER_UNKNOWN
    assert {
        user(username=None),
        user(revision=None),
        user(exp=1),
        user("HS512"),
        made.login_of(jwt.encode(good, "", "none").encode()).user,
    } == {USER_INVALID}


def test_changed_key_is_reloaded(tmp_path: Path) -> None:
    options = write_keys(tmp_path, "ES256")
    made = tokens(options)
    _, old = given(made)
    made.admission.logins[old] = Login(5)
    made.tick(0)
    assert old in made.admission.logins
    Path(options["priv-key"]).write_text("half a file")
    made.tick(0)
    assert made.login_of(old).user == 5
    key_of.cache_clear()
    write_keys(tmp_path, "ES256")
    made.tick(0)
    assert not made.admission.logins and made.login_of(old).user == USER_INVALID
    assert made.login_of(given(made)[1]).user == 5


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("jwt", "sign-method must be"),
        ("jwt,sign-method=none", "sign-method must be"),
        ("jwt,sign-method=HS256,ttl=x", "ttl must be"),
        ("jwt,sign-method=HS256,ttl", "malformed"),
        ("jwt,sign-method=HS256,ttl=1m,ttl=1m", "repeated"),
        ("jwt,sign-method=HS=256", "malformed"),
        ("other", "simple or jwt"),
    ],
)
def test_bad_options(text: str, reason: str) -> None:
    assert parse_options("jwt,sign-method=HS256,ttl=1m")
    with pytest.raises(ConfigError, match=f"--auth-token.*{reason}"):
        parse_options(text)


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("method", ["RS256", "PS256", "ES256", "EdDSA"])
def test_every_form_of_a_key_that_etcd_reads(tmp_path: Path, method: str) -> None:
    options, key = write_keys(tmp_path, method), key_of(method, "")
    private, public = Path(options["priv-key"]), Path(options["pub-key"])
    pem, name, past = serialization.Encoding.PEM, x509.Name([]), datetime.datetime(2001, 1, 1)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, past, past)
        .sign(key_of("ES256", "issuer"), hashes.SHA256())
        .public_bytes(pem)
    )
    privates, publics = [private.read_bytes()], [public.read_bytes(), certificate]
    if method != "EdDSA":
        privates.append(
            key.private_bytes(
                pem, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
            )
        )
    if method[0] in "RP":
        publics.append(key.public_key().public_bytes(pem, serialization.PublicFormat.PKCS1))
    _, token = given(tokens(options))
    for option, file, forms in (("priv-key", private, privates), ("pub-key", public, publics)):
        for form in forms:
            relabeled = re.sub(rb"(BEGIN|END) [A-Z ]+", rb"\1 SOME KEY", form)
            headers = form.replace(b"\n", b"\r\nComment: made at 1:00\r\nBy: x\n\n", 1)
            for data in (form, relabeled, headers, b"Subject: text\r\n" + form + certificate):
                file.write_bytes(data)
                alone = tokens({"sign-method": method, option: str(file)})
                assert alone.login_of(token).user == 5
                JwtKeys(options)


@pytest.mark.parametrize("method", ["HS256", "HS512"])
def test_any_file_is_a_shared_secret(tmp_path: Path, method: str) -> None:
    options = write_keys(tmp_path, "ES256") | {"sign-method": method}
    made = tokens(options)
    _, token = given(made)
    signed, _, signature = token.rpartition(b".")
    wanted = hmac.digest(Path(options["priv-key"]).read_bytes(), signed, f"sha{method[2:]}")
    assert base64.urlsafe_b64decode(signature + b"==") == wanted
    assert made.login_of(token).user == 5


@pytest.mark.filterwarnings("ignore::jwt.InsecureKeyLengthWarning")
def test_a_key_that_is_too_short_to_sign_is_refused(tmp_path: Path) -> None:
    pem = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    key = rsa.generate_private_key(65537, 1024)
    (tmp_path / "key").write_bytes(key.private_bytes(*pem, serialization.NoEncryption()))
    options = {"priv-key": str(tmp_path / "key")}
    made = tokens(options | {"sign-method": "PS384"})
    assert made.login_of(given(made)[1]).user == 5
    with pytest.raises(ConfigError, match="invalid key for PS512"):
        JwtKeys(options | {"sign-method": "PS512"})


def test_bad_keys(tmp_path: Path) -> None:
    first, other = [write_keys(tmp_path, "ES256", name) for name in ("", "other")]
    JwtKeys(first)
    for options, reason in (
        ({"sign-method": "RS256"}, "names no key"),
        ({"sign-method": "HS256"}, "names no key"),
        (first | {"sign-method": "RS256"}, "invalid key for RS256"),
        (first | {"pub-key": other["pub-key"]}, "does not match"),
        (first | {"priv-key": "/none"}, "No such file"),
        (first | {"priv-key": first["pub-key"]}, "contains no private key"),
        (first | {"pub-key": first["priv-key"]}, "contains no public key"),
    ):
        with pytest.raises(ConfigError, match=f"--auth-token.*{reason}"):
            JwtKeys(options)


# --- simple tokens --------------------------------------------------------------------------------


class Log:
    """A fake log that records proposals."""

    code = Code.OK

    def __init__(self) -> None:
        self.changes: list[kvnodepb.TokenChanges] = []

    def propose(self, kind: int, body: bytes, done: Any) -> None:
        self.changes.append(kvnodepb.TokenChanges.FromString(body))
        done(self.code, b"")


def test_token_use_is_reported_at_once_and_then_once_per_half_ttl() -> None:
    admission, log = Admission(), Log()
    made = SimpleTokens(admission, FakeUsers(), None, log, 100.0, True)  # type: ignore[arg-type]
    logins = {b"busy": Login(1), b"once": Login(2)}
    for now in range(0, 300, 6):
        if b"busy" in logins:
            logins[b"busy"].used = True
        made.report_used(now, logins)
    used = [[token.sha256 for token in change.used] for change in log.changes]
    assert used == [[digest(b"busy"), digest(b"once")], *[[digest(b"busy")]] * 5]
    assert list(logins) == [b"busy"], "the idle token must be evicted from the cache"


def test_a_report_that_has_timed_out_is_repeated_at_the_next_tick() -> None:
    log = Log()
    made = SimpleTokens(Admission(), FakeUsers(), None, log, 100.0, True)  # type: ignore[arg-type]
    logins = {b"token": Login(1)}
    for now, code in enumerate([Code.TIMEOUT, Code.OK, Code.OK]):
        log.code = code
        made.report_used(now, logins)
    assert len(log.changes) == 2


def test_a_storm_of_logins_shares_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    made = SimpleTokens(Admission(), FakeUsers(), None, Log(), 100.0, True)  # type: ignore[arg-type]
    users: dict[bytes, int] = {}
    monkeypatch.setattr(made, "login_of", lambda token: Login(users.get(token, USER_INVALID)))

    def count_new(user: int, logins: int) -> int:
        before = len(users)
        for _ in range(logins):
            made.issue(user, "", lambda _, token: users.update({token.encode(): user}))
        return len(users) - before

    assert count_new(1, TICK_TOKENS_MAX) == TICK_TOKENS_MAX
    assert count_new(1, 100) == 0
    assert count_new(2, 1) == 1
    users.clear()
    assert count_new(1, 100) == 1, "a token that has ended must not be shared"
    made.tick(0.0)
    assert count_new(1, 100) == TICK_TOKENS_MAX


@pytest.mark.parametrize("code", [Code.OK, Code.TIMEOUT])
def test_logins_share_a_token_that_a_slow_log_has_not_stored_yet(code: Code) -> None:
    log, answered = Mock(), Mock()
    made = SimpleTokens(Admission(), Mock(), Mock(), log, 100.0, True)
    for _ in range(100):
        made.issue(1, "", answered)
    assert log.propose.call_count == TICK_TOKENS_MAX and not answered.called
    made.tick(0.0)
    for (_, _, on_stored), _ in log.propose.call_args_list:
        on_stored(code, b"")
    assert [call.args[0] for call in answered.call_args_list] == [code] * 100
    assert not made.storing


def test_a_late_report_of_an_early_use_does_not_shorten_a_tokens_life() -> None:
    stored, log = Mock(), Mock()
    made = SimpleTokens(Admission(), stored, Mock(), log, 100.0, True)
    for now, idle_ms in ((50, 0), (55, 45_000)):
        stored.scan.return_value = [(b"token", struct.pack("<IQI", 1, now, idle_ms))]
        made.expire_unused(now)
    made.expire_unused(149)
    assert not log.propose.called
    made.expire_unused(151)
    assert log.propose.called


# --- passwords ------------------------------------------------------------------------------------


def test_passwords() -> None:
    async def run() -> None:
        made, loop = PasswordHasher(asyncio.get_running_loop(), 4), asyncio.get_running_loop()

        async def check(password: str, stored: bytes | None) -> Any:
            done = loop.create_future()
            made.verify(LoginAttempt(None, "al", password.encode(), stored, done.set_result))
            return await done

        hashed = loop.create_future()
        made.create_hash("é" * 36, hashed.set_result)
        stored = await hashed
        assert stored.startswith(b"$2a$04$")
        assert await check("é" * 36, stored)
        assert not await check("e", stored)
        assert not await check("e", None)
        assert not await check("e", b"no hash")
        with pytest.raises(ValueError, match="72 bytes"):
            made.create_hash("x" * 73, print)

    asyncio.run(run())


def test_unknown_user_has_the_same_bcrypt_cost(monkeypatch: pytest.MonkeyPatch) -> None:
    """Response time must not reveal whether a user exists."""
    import bcrypt

    costs = []
    monkeypatch.setattr(bcrypt, "checkpw", lambda _, stored: costs.append(stored[:7]) or False)
    made = PasswordHasher(None, 5)  # type: ignore[arg-type]
    made._matches(b"x", made._hash(b"y"))
    made._matches(b"x", None)
    assert costs == [b"$2a$05$"] * 2


@pytest.mark.parametrize("is_known", [True, False])
def test_the_first_login_computes_exactly_one_hash(
    monkeypatch: pytest.MonkeyPatch, is_known: bool
) -> None:
    """A check that raises would refuse too, but at once. So only calls that return are counted."""
    import bcrypt

    stored = bcrypt.hashpw(b"right", bcrypt.gensalt(4)) if is_known else None
    results = []

    def counted(function: Callable[..., object], *arguments: bytes) -> object:
        results.append(function(*arguments))
        return results[-1]

    for name in "hashpw", "checkpw":
        monkeypatch.setattr(bcrypt, name, partial(counted, getattr(bcrypt, name)))
    assert not PasswordHasher(None, 4)._matches(b"wrong", stored)  # type: ignore[arg-type]
    assert results == [False]

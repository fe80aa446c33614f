"""How the commands turn their flags into endpoints and credentials."""

from collections.abc import Callable
from pathlib import Path

import pytest

from kvnode.cli.catalog import load
from kvnode.cli.commands.bench import _targets
from kvnode.cli.fault import Fault
from kvnode.cli.flags import Args
from kvnode.cli.global_flags import credentials, endpoints, login, setting, urls
from tests.support.clients.commands import Run, ok


@pytest.mark.parametrize(
    ("flags", "scheme"),
    [
        ({}, "http"),
        ({"cacert": "ca"}, "https"),
        ({"cert": "c"}, "https"),
        ({"key": "k"}, "https"),
        ({"insecure_transport": False}, "https"),
        ({"insecure_skip_tls_verify": True}, "https"),
    ],
)
def test_any_tls_flag_selects_https_as_in_etcdctl(flags: dict[str, object], scheme: str) -> None:
    unset = dict.fromkeys(
        (
            "context",
            "cacert",
            "cert",
            "key",
            "curve_key",
            "curve_server_key",
            "insecure_transport",
            "insecure_skip_tls_verify",
        )
    )
    assert urls(Args(**unset | flags), "a:1,http://b:1") == [f"{scheme}://a:1", "http://b:1"]


LOGIN = "--user=ann", "--password=secret", "--token=secret"
SAVED = *LOGIN, "--cert=/c", "--key=/k", "--curve-key=/z", "--insecure-skip-tls-verify"
PROD = "--endpoints=https://a:1,https://b:1"


@pytest.fixture
def save(bare: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Callable[..., None]:
    """Saves the context prod, and makes it the default."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))

    def save(*flags: str) -> None:
        ok(bare("context", "save", "prod", *flags))
        ok(bare("context", "use", "prod"))

    return save


def parse(line: str) -> Args:
    return Args(**vars(load("get").parse("get", line.split())), failure_notes=set())


def sent(args: Args) -> set[object]:
    return {*login(args), setting(args, "auth_jwt_token", ""), *credentials(args)} - {"", False}


@pytest.mark.parametrize(
    ("place", "line", "is_sent"),
    [
        (PROD, "", True),
        (PROD, "--endpoints=https://B:1/", True),
        (PROD, "--endpoints=b:1,a:1", True),
        (PROD, "--endpoints=https://other:1", False),
        (PROD, "--endpoints=https://a:2", False),
        (PROD, "--endpoints=http://a:1", False),
        (PROD, "--endpoints=https://a:1,https://other:1", False),
        (PROD, "--endpoints=https://other:1 --context=prod", False),
        (PROD, "--discovery-srv=other", False),
        ("--discovery-srv=prod", "", True),
        ("--discovery-srv=prod", "--discovery-srv=prod", True),
        ("--discovery-srv=prod", "--discovery-srv=other", False),
        ("--discovery-srv=prod", "--discovery-srv-name=other", False),
        ("--discovery-srv=prod", "--discovery-srv=", False),
        ("--discovery-srv=prod", "--endpoints=127.0.0.1:2379", False),
        ("--hex", "", True),
        ("--hex", "--endpoints=other:1", False),
        ("--hex", "--endpoints=other:1 --context=prod", True),
    ],
)
def test_saved_credentials_go_only_to_their_endpoints(
    save: Callable[..., None], place: str, line: str, is_sent: bool
) -> None:
    save(place, *SAVED)
    assert sent(parse(line)) == ({"ann", "secret", "/c", "/k", "/z", True} if is_sent else set())


@pytest.mark.parametrize("variable", ["KVNODE_ENDPOINTS", "ETCDCTL_DISCOVERY_SRV"])
def test_a_variable_redirects_no_context(
    save: Callable[..., None], monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    save(PROD, *SAVED)
    monkeypatch.setenv(variable, "other:1")
    assert not sent(parse(""))
    with pytest.raises(Fault, match="different clusters"):
        endpoints(parse("--context=prod"))
    assert endpoints(parse("--context=prod --endpoints=a:1")) == ["a:1"]
    monkeypatch.setenv("KVNODE_CONTEXT", "prod")
    with pytest.raises(Fault, match="different clusters"):
        endpoints(parse(""))
    assert endpoints(parse("--endpoints=a:1")) == ["a:1"]


def test_a_context_without_endpoints_contradicts_no_variable(
    save: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    save(*LOGIN)
    monkeypatch.setenv("KVNODE_CONTEXT", "prod")
    monkeypatch.setenv("KVNODE_ENDPOINTS", "other:1")
    assert endpoints(parse("")) == ["other:1"] and not sent(parse(""))


def test_withheld_credentials_still_select_tls(save: Callable[..., None]) -> None:
    save(PROD, "--cert=/c", "--key=/k")
    assert urls(parse("--endpoints=other:1 --user=bob:typed")) == ["https://other:1"]


def test_a_load_test_sends_them_only_to_their_own_target(save: Callable[..., None]) -> None:
    save("--endpoints=a:1", *LOGIN[:2])
    targets = _targets(Args(**vars(parse("")), target="own=a:1,other=b:1,saved=@prod"))
    assert [target.password for target in targets] == ["secret", "", "secret"]


def test_a_failure_names_the_withheld_credentials(save: Callable[..., None], bare: Run) -> None:
    save(PROD, *LOGIN[:2])
    done = bare("get", "a", "--endpoints=127.0.0.1:1", "--command-timeout=1ms")
    assert done.status and done.err.count("credentials of context prod were not sent") == 1


def test_the_hint_for_a_missing_password_names_no_withheld_variable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def end_of_input(prompt: str) -> str:
        raise EOFError

    def hint() -> str:
        with pytest.raises(Fault) as caught:
            login(parse("--user=ann"))
        return caught.value.hint

    monkeypatch.setattr("kvnode.cli.passwords.getpass", end_of_input)
    assert "set KVNODE_PASSWORD" in hint()
    monkeypatch.setenv("_KVNODE_LOGIN_WITHHELD", "1")
    assert "set KVNODE_PASSWORD" not in hint() and "--context" in hint()

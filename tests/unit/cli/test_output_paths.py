"""No command creates files at a path that a shell or Kubernetes should have expanded."""

import os
from pathlib import Path

import pytest

from kvnode.base.errors import ArgumentError, ConfigError
from kvnode.base.files.folders import require_local
from kvnode.cli.main import run
from kvnode.config.loader import load_config

UNEXPANDED = "$(BUCKET)/prod", "${DIR}", "$HOME/x", "~", "~/certs", "~ann"
NOWHERE = "--endpoints=127.0.0.1:1 --command-timeout=10ms"


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "line",
    [
        "backup --archive={} " + NOWHERE,
        "backup --follow --archive={} " + NOWHERE,
        "backup restore --archive=archive --data-dir={}",
        "bench put --save={} " + NOWHERE,
        "bench compare run.json --report={}",
        "cert create --certs-dir={} --members=a=127.0.0.1",
        "config show --data-dir={}",
        "dev --data-dir={} --base-port=65535",
        "exec --prefix=/a/ --cache={} " + NOWHERE + " -- true",
        "export /a/ --output={} " + NOWHERE,
        "migrate --source-data-dir=etcd --data-dir={}",
        "render template {} --prefix=/a/ " + NOWHERE,
        "snapshot restore file.db --data-dir={}",
        "snapshot restore file.db --name={}",
        "snapshot restore file.db --wal-dir={}",
        "snapshot save {} " + NOWHERE,
        "zmq-key {}",
    ],
)
@pytest.mark.parametrize("path", ["$(DIR)", "~/x"])
def test_a_command_refuses_it(line: str, path: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert run(line.format(path).split()) != 0
    assert f"write ./{path}" in capfd.readouterr().err
    assert not os.listdir()


@pytest.mark.parametrize("path", UNEXPANDED)
@pytest.mark.parametrize(
    ("flag", "value"),
    [
        ("data-dir", "{}"),
        ("wal-dir", "{}"),
        ("log-outputs", "stderr,{}"),
        ("listen-client-urls", "unix://{}"),
        ("listen-client-http-urls", "unix://{}"),
        ("listen-metrics-urls", "unix://{}"),
    ],
)
def test_a_node_refuses_it(flag: str, value: str, path: str) -> None:
    Path("node.toml").write_text(f"{flag} = '{value.format(path)}'")
    for arguments, variables in (
        ([f"--{flag}={value.format(path)}"], {}),
        (["--config-file=node.toml"], {}),
        ([], {"ETCD_" + flag.upper().replace("-", "_"): value.format(path)}),
    ):
        with pytest.raises(ConfigError, match=f"--{flag} .* write \\./"):
            load_config(arguments, variables)
    load_config([f"--{flag}={value.format('./' + path)}"], {})


def test_a_name_does_not_make_such_a_data_directory() -> None:
    with pytest.raises(ConfigError, match="--name"):
        load_config(["--name=$(POD_NAME)"], {})
    assert load_config(["--name=$(POD_NAME)", "--data-dir=data"], {}).config.name == "$(POD_NAME)"


def test_a_context_is_not_saved_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", "~/.config")
    assert run(["context", "save", "prod", "--user=ann:secret"]) != 0
    assert not os.listdir()


@pytest.mark.parametrize("path", ["./$(DIR)", "./~", "a$b", "a~"])
def test_other_paths_are_meant(path: str) -> None:
    assert run(["cert", "create", f"--certs-dir={path}", "--members=a=127.0.0.1"]) == 0
    assert run(["zmq-key", f"{path}/key"]) == 0
    assert os.listdir() == [path.removeprefix("./")]


@pytest.mark.parametrize(
    "name", ["127.0.0.1:2379.db", "[::1]:2379.db", "etcd-a:2379-2027-01-05T03:00.snap.db"]
)
def test_only_a_snapshot_may_be_named_after_an_endpoint(name: str, capsys) -> None:
    assert run(["snapshot", "save", name, "--salvage"]) == 128
    assert "--salvage requires" in capsys.readouterr().err
    with pytest.raises(ArgumentError, match="looks remote"):
        require_local(name, "")


@pytest.mark.parametrize(
    "name",
    [
        *("127.0.0.1:2379", "127.0.0.1:2379/a.db", "http://a:2379.db", "ann@host:2027.db"),
        *("nas:2027-01-09.db", "10.0.0.5:20270109.db"),
    ],
)
def test_a_remote_path_is_no_snapshot(name: str, capsys) -> None:
    assert run(["snapshot", "save", name, "--salvage"]) != 0
    assert "looks remote" in capsys.readouterr().err

"""The command line: etcdctl's output and exit statuses, errors and startup cost.

The expected texts come from etcdctl 3.7.1 with etcd 3.7.1.
"""

import json
import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.base.codes import Code
from kvnode.base.versions import ETCD_VERSION
from kvnode.cli.catalog import COMMANDS
from kvnode.cli.command_lookup import split
from kvnode.cli.etcdctl.txn import parse_compare, split_words, unquote
from kvnode.cli.fault import Fault
from kvnode.cli.output import formats, units
from kvnode.client.client import Client
from kvnode.client.results import RolesResult
from kvnode.proto import rpc_pb2
from tests.support.clients.commands import Run, header, ok
from tests.support.faults.proxied import Member, proxied
from tests.support.servers import etcd
from tests.support.servers.node import Node

pytestmark = pytest.mark.smoke


@pytest.fixture
def kv(node: Node, bare: Run, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Runs a command on the shared node."""
    monkeypatch.setenv("KVNODE_ENDPOINTS", node.endpoint)
    return bare


@pytest.fixture
def fresh(tmp_path: Path, bare: Run, monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    """Runs a command on a new node, so that the revisions start at 1."""
    with Node(tmp_path) as node:
        monkeypatch.setenv("KVNODE_ENDPOINTS", node.endpoint)
        yield bare


@pytest.fixture
def member(node: Node) -> Iterator[Member]:
    with proxied(node) as [member]:
        yield member


def test_put_and_get(fresh: Run) -> None:
    kv = fresh
    assert ok(kv("put", "a", "1")) == b"OK\n"
    assert ok(kv("put", "a", "2", "--prev-kv")) == b"OK\na\n1\n"
    assert ok(kv("put", "b", "3", "-w", "json")).decode() == f"{{{header(4)}}}\n"
    assert ok(kv("put", "a", "4", "--prev-kv", "-w=json")).decode() == (
        f'{{{header(5)},"prev_kv":{{"key":"YQ==","create_revision":2,"mod_revision":3,"version":2,'
        f'"value":"Mg=="}}}}\n'
    )
    assert ok(kv("get", "a")) == b"a\n4\n"
    assert ok(kv("get", "a", "-w", "json")).decode() == (
        f'{{{header(5)},"kvs":[{{"key":"YQ==","create_revision":2,"mod_revision":5,"version":3,'
        f'"value":"NA=="}}],"count":1}}\n'
    )
    assert ok(kv("get", "a", "b")) == b"a\n4\n"
    assert ok(kv("get", "", "--prefix")) == b"a\n4\nb\n3\n"
    assert ok(kv("get", "", "--from-key", "--order", "DESCEND")) == b"b\n3\na\n4\n"
    assert ok(kv("get", "nokey")) == b""
    assert ok(kv("get", "nokey", "-w", "json")).decode() == f"{{{header(5)}}}\n"
    assert ok(kv("get", "", "--prefix", "--keys-only")) == b"a\n\nb\n\n"
    assert ok(kv("get", "a", "--print-value-only")) == b"4\n"
    assert ok(kv("get", "a", "--hex")) == b"\\x61\n\\x34\n"
    assert ok(kv("get", "", "--prefix", "--limit", "1", "-w", "json")).decode() == (
        f'{{{header(5)},"kvs":[{{"key":"YQ==","create_revision":2,"mod_revision":5,"version":3,'
        f'"value":"NA=="}}],"more":true,"count":2}}\n'
    )
    assert ok(kv("get", "", "--prefix", "--sort-by", "value", "--order", "ascend", "--limit=1",
                 "--consistency", "s")) == b"b\n3\n"  # fmt: skip


def test_sorts_and_counts_cover_what_was_asked(kv: Run) -> None:
    for name in "cbad":
        ok(kv("put", f"sorted/{name}", name))
    oldest = "get --prefix sorted/ --sort-by=MODIFY --limit=1"
    assert ok(kv(*oldest.split())) == b"sorted/c\nc\n"
    assert ok(kv("txn", stdin=f"\n{oldest}\n\n\n".encode())).endswith(b"sorted/c\nc\n")
    first = json.loads(ok(kv("get", "sorted/c", "-w", "json")))["kvs"][0]["mod_revision"]
    newer = f"get --prefix sorted/ --count-only --min-mod-rev={first + 1}"
    assert ok(kv(*newer.split())) == b"3\n"
    done = kv("txn", stdin=f"\n{newer}\n\n\n".encode())
    assert done.status and "can't count with a filter" in done.err


def test_json_keeps_names_that_look_like_enum_values() -> None:
    data = rpc_pb2.AuthRoleListResponse(roles=["READ", "WRITE"]).SerializeToString()
    assert formats.plain(RolesResult.decode(data)) == {"roles": ["READ", "WRITE"]}


def put(kv: Run, key: str) -> int:
    """Writes a key, and returns the revision."""
    return int(json.loads(ok(kv("put", key, "1", "-w", "json")))["header"]["revision"])


def test_count_only(kv: Run) -> None:
    revision = put(kv, "counted")
    assert ok(kv("get", "count", "--prefix", "--count-only")) == b"1\n"
    done = kv("get", "counted", "--count-only", "-w", "json")
    assert ok(done).decode() == f'{{{header(revision)},"count":1}}\n'


def test_put_from_stdin_and_odd_bytes(kv: Run, node: Node) -> None:
    assert ok(kv("put", "s", stdin=b"line\n\0\xff")) == b"OK\n"
    assert ok(kv("get", "s", "--print-value-only")) == b"line\n\0\xff\n"
    assert ok(kv("put", "--", "-dash", "-v")) == b"OK\n"
    assert ok(kv("get", "--", "-dash")) == b"-dash\n-v\n"
    assert ok(kv("put", "key\udcff", "value\udc80")) == b"OK\n"
    assert ok(kv("get", "key\udcff")) == b"key\xff\nvalue\x80\n"
    assert ok(kv("put", "e", "")) == b"OK\n"
    with Client(node.endpoint) as client:
        client.grant(600, id=123)
    assert ok(kv("put", "s", "--ignore-value", "--prev-kv", "--lease", "7b")) == (
        b"OK\ns\nline\n\0\xff\n"
    )
    assert b'"lease":123}' in ok(kv("get", "s", "-w", "json"))


def test_del(fresh: Run) -> None:
    kv = fresh
    for key in "abcd":
        kv("put", key, key * 2)
    assert ok(kv("del", "nokey")) == b"0\n"
    assert ok(kv("del", "a", "--prev-kv")) == b"1\na\naa\n"
    assert ok(kv("del", "b", "--prev-kv", "-w", "json")).decode() == (
        f'{{{header(7)},"deleted":1,"prev_kvs":[{{"key":"Yg==","create_revision":3,'
        f'"mod_revision":3,"version":1,"value":"YmI="}}]}}\n'
    )
    assert ok(kv("del", "c", "d", "--range")) == b"1\n"
    assert ok(kv("del", "", "--from-key")) == b"1\n"
    assert ok(kv("del", "x", "--prefix", "-w", "json")).decode() == f"{{{header(9)}}}\n"


def test_del_of_a_range_waits(kv: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = []
    monkeypatch.setattr("kvnode.cli.etcdctl.kv.time.sleep", slept.append)
    done = kv("del", "y", "z")
    assert (done.status, done.out, slept) == (0, b"0\n", [2])
    assert 'Keys between "y" and "z" will be deleted' in done.err


def test_txn(fresh: Run) -> None:
    kv = fresh
    kv("put", "k", "1")
    text = b'mod("k") > "0"\nval("k") = "1"\n\nput k 2\nget k\ndel nope\n\nput k 3\n\n'
    assert ok(kv("txn", stdin=text)) == b"SUCCESS\n\nOK\n\nk\n2\n\n0\n"
    text = b'ver("k") = "0"\n\n\nget k\nput k2 "some \\"x\\" v"\n\n'
    assert ok(kv("txn", stdin=text)) == b"FAILURE\n\nk\n2\n\nOK\n"
    assert ok(kv("get", "k2", "--print-value-only")) == b'some "x" v\n'
    text = b'ver("k") > "0"\n\nget k\nput k 5 --prev-kv\ndel k2 --prev-kv\n\n\n'
    assert ok(kv("txn", "-w", "json", stdin=text)).decode() == (
        f'{{{header(5)},"succeeded":true,"responses":[{{"Response":{{"response_range":{{"header":'
        f'{{"revision":4}},"kvs":[{{"key":"aw==","create_revision":2,"mod_revision":3,"version":2,'
        f'"value":"Mg=="}}],"count":1}}}}}},{{"Response":{{"response_put":{{"header":{{"revision":'
        f'5}},"prev_kv":{{"key":"aw==","create_revision":2,"mod_revision":3,"version":2,"value":'
        f'"Mg=="}}}}}}}},{{"Response":{{"response_delete_range":{{"header":{{"revision":5}},'
        f'"deleted":1,"prev_kvs":[{{"key":"azI=","create_revision":4,"mod_revision":4,"version":1,'
        f'"value":"c29tZSAieCIgdg=="}}]}}}}}}]}}\n'
    )
    assert ok(kv("txn", stdin=b'lease("k") != "a"\nc("k") < "9"\n\n\n\n')) == b"SUCCESS\n"
    assert ok(kv("txn", "-i", stdin=b'\nput nl "a\\nb"\nget nl\n\n\n')) == (
        b"compares:\nsuccess requests (get, put, del):\nfailure requests (get, put, del):\n"
        b"SUCCESS\n\nOK\n\nnl\na\nb\n"
    )


@pytest.mark.parametrize(
    ("stdin", "status", "error"),
    [
        (b'foo("k") = "0"\n\n\n\n', 3, 'malformed comparison: foo("k") = "0" (unknown target foo)'),
        (b'ver("k") ? "0"\n\n\n\n', 3, "malformed comparison"),
        (b'ver("k") == "0"\n\n\n\n', 3, "unknown operator =="),
        (b'ver(k) = "0"\n\n\n\n', 3, 'malformed comparison: ver(k) = "0"'),
        (b'ver("k") = "x"\n\n\n\n', 3, 'invalid txn compare request: ver("k") = "x"'),
        (b'ver("k") = "9223372036854775808"\n\n\n\n', 3, "invalid txn compare request"),
        (b"\nbogus x y\n\n\n", 3, "invalid txn request: bogus x y"),
        (b"\nput\n\n\n", 3, "invalid txn request: put"),
        (b"\nput k\n\n\n", 128, "put command needs 1 argument and input from stdin or 2 arguments"),
        (b"\nget k --nope\n\n\n", 3, "invalid txn request: get k --nope"),
        (b'ver("k") = "1"\n', 3, "EOF"),
        (b'\nput a "\\q"\n\n\n', 3, "invalid escape"),
    ],
)
def test_bad_txn(kv: Run, stdin: bytes, status: int, error: str) -> None:
    done = kv("txn", stdin=stdin)
    assert (done.status, done.out) == (status, b"")
    assert done.err.startswith(f"Error: {error}") or error in done.err


def test_compaction(kv: Run) -> None:
    at = put(kv, "a")
    assert ok(kv("compaction", str(at), "--physical")) == b"compacted revision %d\n" % at
    done = kv("compaction", str(at))
    assert done.status == 1
    assert done.err.startswith(
        "Error: etcdserver: mvcc: required revision has been compacted\nHint: "
    )


def test_defrag(kv: Run, node: Node) -> None:
    with proxied(node, 2) as [one, two]:
        two.refusals = [Code.PERMISSION_DENIED]
        done = kv("defrag", "--endpoints", f"{two.endpoint},{one.endpoint}")
    assert done.status == 1
    assert done.out.startswith(f"Finished defragmenting etcd member[{one.endpoint}]. ".encode())
    assert f"Failed to defragment etcd member[{two.endpoint}]" in done.err


def test_verify_an_intact_and_a_corrupt_state(bare: Run, tmp_path: Path) -> None:
    from kvnode.storage.layout import set_current
    from kvnode.storage.store import create_generation

    state, wal = tmp_path / "member" / "state", tmp_path / "member" / "wal"
    state.mkdir(parents=True)
    wal.mkdir()
    done = bare("verify", str(tmp_path))
    assert (done.status, done.out) == (1, b"")
    assert "no generation here" in done.err
    create_generation(state, 1, 1 << 26)
    set_current(state, 1)
    done = bare("verify", str(tmp_path))
    assert b"state: intact: generation 1, applied index 0, 0 keys" in done.out
    assert b"wal:   intact" in done.out or "wal:   corrupt" in done.err
    flushed = state / "00000001" / "flushed"
    flushed.write_bytes(b"x" * flushed.stat().st_size)
    done = bare("verify", str(tmp_path))
    assert done.status == 1
    assert "state: corrupt: " in done.err


@pytest.mark.parametrize(
    ("arguments", "status", "error"),
    [
        ("get", 128, "get command needs one argument as key and an optional argument as range_end"),
        ("get a b --prefix", 128, "too many arguments, only accept one argument when `--prefix`"),
        ("get a --prefix --from-key", 128, "`--prefix` and `--from-key` cannot be set"),
        ("get a --keys-only --count-only", 128, "`--keys-only` and `--count-only` cannot be set"),
        ("get a --order FOO", 4, "bad sort order FOO"),
        ("get a --sort-by FOO", 4, "bad sort target FOO"),
        ("get a --consistency x", 4, 'unknown consistency flag "x"'),
        ("get a --min-mod-rev 9 --max-mod-rev 2", 4, "getMinModRev(=9) > getMaxModRev(=2)"),
        ("get a -w xml", 4, "unsupported output format"),
        ("get a -w table", 4, "table not supported as output format"),
        ("get a --print-value-only -w json", 128, "print-value-only is only for"),
        ("get a --bogus", 1, "unknown flag: --bogus"),
        ("get a --limit x", 1, 'invalid argument "x" for "--limit" flag: invalid syntax'),
        ("get a --rev 999", 1, "etcdserver: mvcc: required revision is a future revision"),
        ("get a --limit 9223372036854775808", 1, '"--limit" flag: value out of range'),
        ("bogus", 1, 'unknown command "bogus" for "kvnode"'),
        ("put", 128, "put command needs 1 argument and input from stdin or 2 arguments"),
        ("put x", 128, "put command needs 1 argument and input from stdin or 2 arguments"),
        ("put a v --ignore-value", 128, "put command needs only 1 argument when 'ignore-value'"),
        ("put a v --lease zz", 128, "bad lease ID"),
        ("put nk --ignore-value", 1, "etcdserver: key not found"),
        ("del", 128, "del command needs one argument as key and an optional argument"),
        ("del a b --prefix", 128, "too many arguments"),
        ("del x --prefix --from-key", 128, "`--prefix` and `--from-key` cannot be set"),
        ("txn extra", 128, "txn command does not accept argument"),
        ("compaction", 128, "compaction command needs 1 argument"),
        ("compaction x", 1, 'revision "x" is not a number'),
        ("compaction 999", 1, "etcdserver: mvcc: required revision is a future revision"),
        ("get a --endpoints ipc://x", 128, 'endpoint "ipc://x" is neither tcp://HOST:PORT'),
        ("get a --command-timeout 5", 128, '"--command-timeout" flag: must be a duration'),
        ("completion nosuch", 1, 'invalid argument "nosuch" for "kvnode completion"'),
        ("verify /nonexistent", 128, "/nonexistent does not exist"),
        ("verify /proc/self/fd", 128, "is missing: is /proc/self/fd a kvnode data directory?"),
        ("wal dump /nonexistent", 128, "/nonexistent does not exist"),
        ("serve --nam x", 1, "unknown flag --nam; did you mean --name?"),
        ("config show --log-level loud", 1, '--log-level "loud": must be debug'),
    ],
)
def test_failures(kv: Run, arguments: str, status: int, error: str) -> None:
    done = kv(*arguments.split())
    assert done.err.startswith("Error: ")
    assert error in done.err
    assert (done.status, done.out) == (status, b"")


def test_empty_key(kv: Run) -> None:
    done = kv("get", "")
    assert (done.status, done.err.splitlines()[0]) == (1, "Error: etcdserver: key is not provided")


def test_unreachable_endpoint(bare: Run) -> None:
    done = bare("get", "a", "--endpoints", "tcp://127.0.0.1:1", "--command-timeout", "200ms")
    assert done.status == 1
    assert "no response from tcp://127.0.0.1:1 in time; nothing was changed" in done.err
    assert "kvnode serve" in done.err


def test_global_flags_before_and_after(bare: Run, member: Member) -> None:
    bare("--endpoints", member.endpoint, "put", "a", "1")
    assert bare("--endpoints", "tcp://127.0.0.1:1", "-w", "json", "--token", "t", "get", "a",
                "--endpoints", member.endpoint, "-w", "simple").out == b"a\n1\n"  # fmt: skip
    assert member.hellos()[-1].token == "t"


def test_reads_open_no_session(bare: Run, member: Member) -> None:
    bare("get", "a", "--endpoints", member.endpoint)
    assert not member.hellos()[-1].want_session
    bare("put", "a", "1", "--endpoints", member.endpoint)
    assert member.hellos()[-1].want_session


def test_version_and_help(bare: Run) -> None:
    assert ok(bare("version")).startswith(b"kvnode version: ")
    text = ok(bare("help", "--all")).decode()
    assert all(f"  {name} " in text for name in COMMANDS)
    assert b"--quota-backend-bytes" in ok(bare("serve", "--help"))
    for name in ("get", "put", "del", "txn", "compaction", "status", "verify", "wal", "defrag"):
        assert ok(bare(name, "--help"))


@pytest.mark.parametrize(
    "script",
    [
        "head -1 | awk '{print $3}'",
        "head -n1 | cut -d' ' -f3",
        "sed -n 's/^etcd Version: //p'",
        "grep etcd | awk '{print $NF}'",
        "awk 'NR==1{print $3}'",
        r"grep -oP 'etcd Version: \K[^ ]+'",
        r"grep -oE '[0-9]+\.[0-9]+\.[0-9]+' | head -1",
    ],
)
def test_install_scripts_read_the_version_as_they_read_etcds(bare: Run, script: str) -> None:
    printed = {ok(bare("--version")): ETCD_VERSION}
    if program := etcd.find("etcd", build=False):
        printed[subprocess.run([program, "--version"], capture_output=True).stdout] = etcd.VERSION
    for text, version in printed.items():
        done = subprocess.run(["sh", "-c", script], input=text, capture_output=True)
        assert done.stdout == f"{version}\n".encode()


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        (["--data-dir", "x"], ["serve", "--data-dir", "x"]),
        (["-name=n1"], ["serve", "-name=n1"]),
        (["-wal-dir", "x"], ["serve", "-wal-dir", "x"]),
        (["--name", "backup"], ["serve", "--name", "backup"]),
        (["--auto-tls", "--name", "member"], ["serve", "--auto-tls", "--name", "member"]),
        (["--config-file", "config"], ["serve", "--config-file", "config"]),
        (["--data-dir", "backup", "snapshot"], ["snapshot", "--data-dir", "backup"]),
        (["--data-dir=x", "defrag"], ["defrag", "--data-dir=x"]),
        (["--at=1", "--wal-dir", "wal", "snapshot"], ["snapshot", "--at=1", "--wal-dir", "wal"]),
        (["--prefix", "get", "lock"], ["get", "--prefix", "lock"]),
        (
            ["--name=a", "--skip-hash-check", "snapshot", "restore", "backup"],
            ["snapshot", "--name=a", "--skip-hash-check", "restore", "backup"],
        ),
        (["--user", "backup", "--prefix", "get"], ["get", "--user", "backup", "--prefix"]),
        (["--sort-by", "version", "get"], ["get", "--sort-by", "version"]),
        (["--name=a", "--bogus", "backup"], ["serve", "--name=a", "--bogus", "backup"]),
        (["--bogus"], ["serve", "--bogus"]),
        (["--version"], ["version", "--all"]),
        (["get", "--version"], ["get", "--version"]),
        (["--endpoints=x", "get", "a"], ["get", "--endpoints=x", "a"]),
        (["-w", "json", "status"], ["status", "-w", "json"]),
        (["-wjson", "status"], ["status", "-wjson"]),
        (["--max-request-bytes=9", "--name=n"], ["serve", "--max-request-bytes=9", "--name=n"]),
        (["--help"], ["--help"]),
        (["-h"], ["-h"]),
    ],
)
def test_serve_is_the_default_command(given: list[str], meant: list[str]) -> None:
    name, words = split(given)
    assert [name, *words] == meant


def test_config_show(bare: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ETCD_NAME", "n1")
    done = bare("config", "show", "--origin", "--gateways=2")
    assert b"name = n1    # variable ETCD_NAME\n" in done.out
    assert b"gateways = 2    # flag --gateways\n" in done.out
    assert b"data-dir = n1.kvnode    # default, derived\n" in done.out
    assert b'"gateways": 1' in ok(bare("config", "show", "--gateways=1", "-w", "json"))


def test_serve_hands_over_the_config(bare: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    from kvnode.server.supervisor import supervisor

    seen = []
    monkeypatch.setattr(supervisor, "run", lambda *given: seen.append(given) or 7)
    done = bare("serve", "--name", "n1", "--snapshot-count=1")
    (config, warnings), *_ = seen
    assert (done.status, config.name) == (7, "n1")
    assert "--snapshot-count" in warnings[0]


def test_interrupt_and_broken_pipe(kv: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("kvnode.client.client.Client.range", interrupt)
    assert kv("get", "a").status == 5


@pytest.mark.parametrize(
    ("size", "text"),
    [(0, "0 B"), (999, "999 B"), (1000, "1.0 kB"), (20480, "20 kB"), (2 << 30, "2.1 GB")],
)
def test_human_bytes(size: int, text: str) -> None:
    assert units.human_bytes(size) == text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0ns"), (4.136439e-3, "4.136439ms"), (1.5, "1.5s"), (123.5, "2m3.5s"),
        (1.5e-6, "1.5µs"), (3661, "1h1m1s"), (0.000999, "999µs"),
    ],
)  # fmt: skip
def test_duration(seconds: float, text: str) -> None:
    assert units.duration(seconds) == text


@pytest.mark.parametrize(
    ("text", "data"),
    [
        (r'"a\tb\\\"\x00\377\u00e9\U0001F600"', b'a\tb\\"\0\xff\xc3\xa9\xf0\x9f\x98\x80'),
        (r"`raw\n`", rb"raw\n"),
        ('""', b""),
    ],
)
def test_unquote(text: str, data: bytes) -> None:
    assert unquote(text, "") == data


def test_txn_words() -> None:
    assert split_words("put q 'x y'  \"a b\" c") == ["put", "q", "x y", "a b", "c"]
    with pytest.raises(Fault):
        unquote(r'"\uD800"', "")
    raw = parse_compare('value("k") != "v"')
    assert rpc_pb2.Compare.FromString(raw) == rpc_pb2.Compare(
        result=3, target=3, key=b"k", value=b"v")  # fmt: skip


def test_contexts(bare: Run, node: Node, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    bare(
        "context",
        "save",
        "here",
        "--endpoints",
        node.endpoint,
        "--cacert=ca.crt",
        "--password=secret",
    )
    bare("context", "save", "away", "--endpoints", "tcp://127.0.0.1:1", "--command-timeout=100ms")
    assert ok(bare("context", "list")) == b"  away\n  here\n"
    assert bare("--context", "here", "put", "a", "1", "--password=").status == 128
    assert ok(bare("--context", "here", "put", "a", "1", "--cacert=", "--password=")) == b"OK\n"
    assert bare("context", "use", "away").status == 0
    assert bare("get", "a").status == 1
    assert ok(bare("get", "a", "--endpoints", node.endpoint, "--command-timeout=60s")) == b"a\n1\n"
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", node.endpoint)
    assert ok(bare("get", "a", "--command-timeout=60s")) == b"a\n1\n"
    monkeypatch.delenv("ETCDCTL_ENDPOINTS")
    assert ok(bare("context", "list")) == b"* away\n  here\n"
    assert ok(bare("context", "show", "here")).decode() == (
        f"--endpoints={node.endpoint}\n--password=***\n--cacert={tmp_path}/ca.crt\n"
    )
    assert (tmp_path / "kvnode/contexts/here").stat().st_mode & 0o777 == 0o600
    assert bare("context", "delete", "away").status == 0
    assert ok(bare("context", "list")) == b"  here\n"
    for words in ("use away", "show away", "show", "save", "save ../x", "save x"):
        assert bare("context", *words.split()).status == 128, words
    bare("context", "save", "login", "--user=ann:se:cret", "--token=secret")
    assert ok(bare("context", "show", "login")) == b"--user=ann:***\n--auth-jwt-token=***\n"
    assert bare("get", "a", "--context", "away").status == 128


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion(bare: Run, shell: str) -> None:
    script = ok(bare("completion", shell)).decode()
    assert all(name in script for name in COMMANDS)
    assert "sort-by" in script and "DESCEND" in script


def test_bash_completes(bare: Run, tmp_path: Path) -> None:
    (tmp_path / "script").write_bytes(ok(bare("completion", "bash")))
    commands = """
        source ./script; kvnode() { :; }
        function=$(complete -p kvnode | sed 's/.*-F \\([^ ]*\\).*/\\1/')
        for line in "kvnode lea" "kvnode lease gr" "kvnode get --print" "kvnode get -w j"; do
            COMP_WORDS=($line); COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
            $function kvnode "${COMP_WORDS[COMP_CWORD]}" ""; echo "${COMPREPLY[*]}"
        done"""
    done = subprocess.run(["bash", "-c", commands], cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout.split() == ["lease", "grant", "--print-value-only", "json"], done.stderr


def test_get_avoids_heavy_imports() -> None:
    """Imports dominate the run time, which must stay within 10 times that of `python -c pass`."""
    code = (
        "import asyncio, sys\n"
        "unavoidable = set(sys.modules)\n"  # since Python 3.14, asyncio imports dataclasses
        "from kvnode.cli.main import run\n"
        "run(['get', 'a', '--endpoints', '127.0.0.1:1', '--command-timeout', '10ms'])\n"
        "print(*sorted({'argparse', 'click', 'dataclasses', 'google.protobuf', 'grpc',"
        " 'json', 'numpy', 'pathlib', 'zmq'} & (set(sys.modules) - unavoidable)))\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "\n"


@pytest.mark.slow(seconds=60)
def test_get_takes_at_most_10_times_as_long_as_python_startup(tmp_path: Path) -> None:
    """Compares the best CPU time of many runs, because load slows the two commands unequally."""
    if etcd.find("etcd") is None:
        pytest.skip(etcd.why_missing())
    with etcd.Etcd(tmp_path / "data", "--unsafe-no-fsync") as server:
        get = ["-m", "kvnode", "get", "a", "--endpoints", f"127.0.0.1:{server.port}"]
        environment = {
            name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"
        }
        took: dict[str, list[float]] = {"-c": [], "-m": []}
        for _ in range(40):
            for words in (["-c", "pass"], get):
                started = child_cpu_seconds()
                subprocess.run([sys.executable, *words], check=True, env=environment)
                took[words[0]].append(child_cpu_seconds() - started)
    assert min(took["-m"]) <= 10 * min(took["-c"])


def child_cpu_seconds() -> float:
    """Returns the CPU seconds of all child processes that have been waited for."""
    spent = resource.getrusage(resource.RUSAGE_CHILDREN)
    return spent.ru_utime + spent.ru_stime


@pytest.mark.parametrize(
    ("line", "status", "said"),
    [
        ("version >&-", 0, ""),
        ("get 2>&-", 128, ""),
        ("txn <&-", 3, "Error: "),
    ],
)
def test_a_closed_standard_stream_is_empty(line: str, status: int, said: str) -> None:
    done = subprocess.run(
        ["sh", "-c", f'"$0" -m kvnode {line}', sys.executable], capture_output=True, text=True
    )
    assert (done.returncode, done.stderr[:7]) == (status, said)

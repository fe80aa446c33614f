"""Checks that kvnode and etcdctl give the same output and exit status for the same arguments.

Both run the same scripts on one server, and each script is cleaned up afterwards. Lease ids and
times are masked, and revisions are shown relative to the first one. A line that ends in " <<< TEXT"
gets TEXT as its standard input.
"""

import io
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest

from kvnode.cli.main import run
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node
from tests.support.servers.process import Server, free_ports

KEYS = """
put a 1
put a 2 --prev-kv
put "quoted \\"<&>é" "line\\nline"
put b 3 --lease {lease}
put a --ignore-value --lease={lease} --prev-kv
put c <<< from standard input
get a
get a --hex
get "" --prefix
get a c
get b --from-key --print-value-only
get "" --prefix --keys-only --limit 2
get "" --prefix=true --sort-by value --order descend
get "" --prefix --sort-by=MODIFY --order=ASCEND --limit=1
get a --rev {rev+1}
get a --consistency=s
get nothing
get "" --prefix --min-mod-rev {rev+2} --max-mod-rev {rev+3} --keys-only
del nothing
del a --prev-kv
del b c --range --prev-kv
txn <<< 'mod("c") > "0"\\n\\nput c new --prev-kv\\nget c\\ndel nope\\n\\nput c 3\\n\\n'
txn -i <<< 'ver("c") = "0"\\nval("c") != "x"\\n\\n\\nget "c"\\nput d "a b"\\n\\n'
compaction {rev+3}
"""
LEASES = """
lease grant 1000
lease timetolive {lease}
lease timetolive {lease} --keys --hex
lease keep-alive --once {lease}
lease list
lease revoke {lease}
lease timetolive {lease}
"""
CLUSTER = """
member list
member list --hex --consistency s
endpoint health
endpoint hashkv
alarm list
alarm disarm
"""
MEMBERS = """
member add x --peer-urls=http://127.0.0.1:9 --learner
member update {member} --peer-urls http://127.0.0.1:7,http://127.0.0.1:8
member promote {member}
member remove {member}
"""
USERS = """
role add r
role grant-permission r read k --prefix
role grant-permission r readwrite a b
role grant-permission r write z --from-key
role grant-permission r read one
role get r
role list
user add u:secret
user add v --no-password
user grant-role u r
user get u
user get u --detail
user list
user passwd u --interactive=false <<< other
user revoke-role u r
role revoke-permission r k --prefix
role revoke-permission r one
role revoke-permission r z --from-key
role delete r
user delete u
user delete v
auth status
"""
REFUSED = """
get
get a b --prefix
get a --prefix --from-key
get a --keys-only --count-only
get a --order FOO
get a --sort-by FOO
get a --consistency x
get a --min-mod-rev 9 --max-mod-rev 2
get a -w xml
get a -w table
get a --print-value-only -w json
get a --rev 999999
get a --bogus
get a -x
get a --limit
get a --limit x
get a --prefix=maybe
get ""
bogus
put
put x
put a v --ignore-value
put a v --lease zz
put a v --lease 4d2
put nk --ignore-value
del
del a b --prefix
del x --prefix --from-key
txn extra
txn <<< 'ver("k") = "1"'
txn <<< 'foo("k") = "0"\\n\\n\\n\\n'
txn <<< 'ver("k") = "x"\\n\\n\\n\\n'
txn <<< '\\nbogus x y\\n\\n\\n'
txn <<< '\\nput k\\n\\n\\n'
compaction
compaction 999999
get "" --prefix --count-only -w fields
lease grant
lease grant x
lease revoke
lease revoke zz
lease revoke 4d2
lease keep-alive --once 4d2
lease timetolive
member add
member add x
member add x http://a
member remove
member remove zz
member remove 12
member update 12
member promote
move-leader
move-leader 12
role add
role get nobody
role grant-permission r read
role grant-permission r bad k
role grant-permission r read k --prefix --from-key
role grant-permission r read k l --prefix
role revoke-permission r
user add
user add :x
user delete nobody
user get nobody
user grant-role nobody r
user list x
auth enable
auth status x
alarm list x
downgrade validate
downgrade validate 1 2
downgrade validate 9.9
downgrade cancel
snapshot save
lock
elect
elect name
elect -l name proposal
watch
watch a --
watch a b --prefix
check perf --load=huge
check datascale --load=huge
make-mirror
completion nosuch
"""
SCRIPTS = {"keys": KEYS, "leases": LEASES, "cluster": CLUSTER, "members": MEMBERS, "users": USERS}
READS = """
get a
get "" --prefix
member list
alarm list
auth status
role list
endpoint status
"""


class Result(NamedTuple):
    """The result of a command. `error` is the line that starts with "Error"."""

    status: int
    out: str
    error: str


class Side:
    """Runs either etcdctl or kvnode against a server."""

    def __init__(self, call: Callable[[list[str], bytes], tuple[int, bytes, bytes]]) -> None:
        self._call = call
        self._revision = 0
        self._lease = self._member = ""

    def script(self, text: str, *flags: str) -> dict[str, Result]:
        """Runs a script and returns the result of each line."""
        header = self._call(["get", "x", "-w", "json"], b"")[1].decode()
        self._revision = int(re.findall(r'"revision":(\d+)', header)[0])
        self._lease = self._words("lease", "grant", "1000")[1]
        done = {line: self.line(line, *flags) for line in text.strip().splitlines()}
        for lease in self._words("lease", "list")[3:]:
            self._call(["lease", "revoke", lease], b"")
        self._call(["del", "", "--prefix"], b"")
        return done

    def _words(self, *words: str) -> list[str]:
        return self._call(list(words), b"")[1].decode().split()

    def line(self, text: str, *flags: str) -> Result:
        """Runs one line."""
        if "{member}" in text and not self._member:
            listed = self._call(["member", "list"], b"")[1].decode()
            self._member = next(m.split(",")[0] for m in listed.splitlines() if "unstarted" in m)
        text = re.sub(r"\{rev\+(\d+)\}", lambda m: str(self._revision + int(m[1])), text)
        text = text.replace("{lease}", self._lease).replace("{member}", self._member)
        command, _, stdin = text.partition(" <<< ")
        if stdin.startswith("'"):
            stdin = stdin[1:-1].replace("\\n", "\n")
        while True:
            status, out, err = self._call([*shlex.split(command), *flags], stdin.encode())
            # etcd rejects a new member just after startup, or if it is added twice in one second.
            if b"unhealthy cluster" not in err and not (
                command.startswith("member add") and b"member not found" in err
            ):
                break
        errors = [
            re.sub("rpc error: code = .* desc = ", "", line)
            for line in err.decode().splitlines()
            if line.startswith("Error: ")
        ]
        output = self._masked(out.decode("utf-8", "backslashreplace"))
        if command.startswith(("lease", "member")):
            output = re.sub(r"\b([0-9a-f]{12,16}|\d{17,20})\b", "ID", output)
        if command.startswith("member"):  # members are ordered by id, which varies
            output = " ".join(sorted(re.findall(r"[\w:/.]+", output)))
            # kvnode's command adds the reason to etcd's text.
            errors = [re.sub(r": member \w+ does not respond$", "", line) for line in errors]
        return Result(status, output, re.sub(r'\(?(strconv|").*', "", errors[-1]) if errors else "")

    def _masked(self, text: str) -> str:
        if self._lease:
            text = text.replace(self._lease, "LEASE").replace(str(int(self._lease, 16)), "LEASE")
        for pattern in _VARYING:
            text = re.sub(pattern, r"\1...", text)
        return re.sub(
            r'([Rr]evision"? ?:? ?)(\d+)', lambda m: f"{m[1]}R+{int(m[2]) - self._revision}", text
        )


_VARYING = (
    r'(took = |took":"|"Took" : |took )[0-9.]+(?:µs|ms|s)',
    r"(remaining\()\d+",
    r'("ttl":)\d+',
    r'("TTL" : )\d+',
    r'(authRevision":|AuthRevision: )\d+',
    r'("[Hh]ash" ?: ?)\d+',
)


@pytest.fixture(scope="module", params=["etcd", "kvnode"])
def server(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Server]:
    """A running server of each kind."""
    if find("etcdctl") is None:
        pytest.skip(why_missing())
    folder = tmp_path_factory.mktemp(request.param)
    peer_url = f"http://127.0.0.1:{free_ports(1)[0]}"
    made = (
        Etcd(folder / "data", "--unsafe-no-fsync")
        if request.param == "etcd"
        else Node(
            folder / "data",
            "--listen-peer-urls",
            peer_url,
            "--initial-advertise-peer-urls",
            peer_url,
        )
    )  # it listens there when a member is added
    with made:
        yield made
    if isinstance(made, Node):
        made.fsck()


@pytest.fixture
def sides(
    server: Server,
    capfdbinary: pytest.CaptureFixture[bytes],
    monkeypatch: pytest.MonkeyPatch,
) -> tuple[Side, Side]:
    """etcdctl and kvnode."""
    endpoint = f"--endpoints=127.0.0.1:{server.port}"

    def etcdctl(words: list[str], stdin: bytes) -> tuple[int, bytes, bytes]:
        done = subprocess.run(
            [str(find("etcdctl")), endpoint, *words], input=stdin, capture_output=True
        )
        return done.returncode, done.stdout, done.stderr

    def kvnode(words: list[str], stdin: bytes) -> tuple[int, bytes, bytes]:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        status = run([endpoint, *words])
        return status, *capfdbinary.readouterr()

    return Side(etcdctl), Side(kvnode)


def long(*values: str) -> Any:
    """Returns a case that only `make test-slow` runs."""
    return pytest.param(*values, marks=pytest.mark.slow(seconds=30))


@pytest.mark.parametrize(
    ("script", "form"),
    [
        ("keys", "simple"),
        *(
            long(script, form)
            for script in SCRIPTS
            for form in ("simple", "json", "fields")
            if (script, form) not in (("keys", "simple"), ("members", "fields"))
        ),
    ],
)
def test_output(sides: tuple[Side, Side], script: str, form: str) -> None:
    theirs, ours = (side.script(SCRIPTS[script], "-w", form) for side in sides)
    same(ours, theirs)


def same(ours: dict[str, Result], theirs: dict[str, Result]) -> None:
    """Asserts that the results are equal, and lists the commands that differ."""
    differ = [
        f"{line}\n  kvnode:  {ours[line]}\n  etcdctl: {theirs[line]}"
        for line in theirs
        if ours[line] != theirs[line]
    ]
    assert not differ, "\n".join(differ)


@pytest.mark.parametrize("form", ["json", *map(long, ("simple", "fields", "protobuf", "table"))])
def test_reads(sides: tuple[Side, Side], form: str) -> None:
    """Both programs print the same bytes when they read the same state."""
    etcdctl, kvnode = sides
    kvnode.line("put a 1")
    pairs = [
        [side.line(line, "-w", form) for side in (kvnode, etcdctl)]
        for line in READS.strip().splitlines()
    ]
    kvnode.line("del a")
    assert all(ours == theirs for ours, theirs in pairs), pairs


@pytest.mark.slow(seconds=30)
def test_rejected_commands(sides: tuple[Side, Side]) -> None:
    theirs, ours = (side.script(REFUSED) for side in sides)
    same(ours, theirs)

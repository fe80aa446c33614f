"""Holds kvnode's own commands to the concepts and the rules in docs/reference/flags.md."""

import ast
import re
import shlex
from datetime import UTC, datetime
from pathlib import Path

import pytest

from kvnode.cli.catalog import COMMANDS, load_family
from kvnode.cli.fault import EXIT_ARGS, Fault
from kvnode.cli.flag_suggestions import MEANINGS
from kvnode.cli.flags import Args, Flag, by_spelling, is_own
from kvnode.cli.global_flags import GLOBAL
from kvnode.config.options import OPTIONS
from tests.support.clients.commands import Run
from tests.support.paths import ROOT

ALL = {name: command for top in COMMANDS for name, command in load_family(top).items()}
OWN = {name: command for name, command in ALL.items() if is_own(name)}
OWN_FLAGS = {flag.spellings[-1]: flag for command in OWN.values() for flag in command.flags}
ROWS = re.findall(
    r"^\| (.+) \| `(-[^`]+)` \| ([a-z, -]+) \|$",
    (ROOT / "docs/reference/flags.md").read_text(),
    re.MULTILINE,
)
"""The concept, the flag and the commands of each row. They are written by hand, on purpose."""


@pytest.fixture(autouse=True)
def nothing_to_corrupt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("KVNODE_ENDPOINTS", "127.0.0.1:1")


def test_the_code_reads_only_declared_flags() -> None:
    """mypy accepts any attribute of `Args`, so it would miss a typo such as `args.tll`.

    A command's function may read only its own flags. A helper may read those of any command.
    """
    flags_of = {
        (command.run.__module__, command.run.__name__): {
            flag.name for flag in (*command.flags, *command.shared)
        }
        for command in ALL.values()
    }
    all_flags = {name for names in flags_of.values() for name in names}
    always = {"help", *Args.__annotations__}
    used = set()
    for path in (ROOT / "kvnode/cli").rglob("*.py"):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        for definition in ast.parse(path.read_text()).body:
            declared = always | flags_of.get((module, getattr(definition, "name", "")), all_flags)
            for node in ast.walk(definition):
                match node:
                    case ast.Attribute(value=ast.Name(id="args"), attr=name, lineno=line):
                        assert name in declared, f"{path}:{line}: args.{name} is not declared"
                        used.add(name)
    assert {"ttl", "positional"} <= used


# --- the table ------------------------------------------------------------------------------------


def as_in_the_table(flag: Flag) -> str:
    form = f"{', '.join(flag.spellings)} {flag.metavar}".strip()
    return f"{form}..." if flag.repeats else form


def test_the_commands_have_exactly_the_flags_of_the_table() -> None:
    listed = {(name, flag) for _, flag, names in ROWS for name in names.split(", ")}
    assert listed == {(name, as_in_the_table(flag)) for name in OWN for flag in OWN[name].flags}


def test_a_concept_has_one_name() -> None:
    concepts = [concept for concept, _, _ in ROWS]
    assert [concept for concept in concepts if concepts.count(concept) > 1] == []
    assert [flag for _, flag, _ in ROWS if flag.count("--") > 1] == []


def test_no_flag_is_a_known_synonym_of_another() -> None:
    """This finds a new --revision or --to, however its row describes it."""
    with_own_concept = {
        "at",
        "by",
        "since",
        "until",
        "keep",
        "timeout",
        "format",
        "output",
        "nodes",
        "members",
        "duration",
        "target",
    }
    assert {guess for guess in MEANINGS if f"--{guess}" in OWN_FLAGS} == with_own_concept


def test_a_name_has_one_meaning() -> None:
    names = [name for _, flag, _ in ROWS for name in re.findall(r"-[a-z-]+", flag)]
    assert [name for name in names if names.count(name) > 1] == ["--prefix"] * 2  # one, or a list
    assert set(names) & by_spelling(GLOBAL).keys() == {"-w", "--write-out"}


def test_only_prefix_is_a_switch_in_etcdctl_and_has_a_value_here() -> None:
    differing = {
        name
        for command in ALL.values()
        for name, flag in by_spelling(command.flags).items()
        if name in OWN_FLAGS and bool(flag.metavar) != bool(OWN_FLAGS[name].metavar)
    }
    assert differing == {"--prefix"}


def test_a_flag_for_the_source_is_named_after_that_for_the_target() -> None:
    flags = OWN_FLAGS | by_spelling(GLOBAL)
    for name, flag in flags.items():
        assert flag.metavar == flags[name.replace("--source-", "--")].metavar


def test_documents_and_hints_use_flags_that_exist() -> None:
    names = "|".join(sorted(OWN, key=len, reverse=True))
    wrong = []
    for pattern in "*.md", "docs/**/*.md", "kvnode/**/*.py", "examples/*.py", "deploy/**/*.y*ml":
        for path in ROOT.glob(pattern):
            for name, rest in re.findall(rf"kvnode ({names})( [^`|\n]*)", path.read_text()):
                known = {"--help", *by_spelling([*OWN[name].flags, *OWN[name].shared])}
                used = re.findall(r"--[a-z0-9-]+", rest.partition(" -- ")[0])
                wrong += [(path.name, name, flag) for flag in used if flag not in known]
    assert wrong == []


# --- the rules ------------------------------------------------------------------------------------


def with_a_value(flag: Flag) -> str:
    value = {"DURATION": "1s", "HOST:PORT": "h:1"}.get(flag.metavar, "1")
    return f"{flag.spellings[-1]}={flag.choices[0] if flag.choices else value}"


@pytest.mark.parametrize("name", OWN)
def test_only_a_list_may_be_given_twice(name: str) -> None:
    command = OWN[name]
    for flag in *command.flags, *command.shared:
        twice = [with_a_value(flag)] * 2
        if flag.repeats:
            assert getattr(command.parse(name, twice), flag.name) == f"1{flag.separator}1"
        else:
            with pytest.raises(Fault, match=f"{flag.spellings[-1]} is given twice"):
                command.parse(name, twice)


@pytest.mark.parametrize("name", OWN)
def test_wrong_flags_have_one_status(bare: Run, name: str) -> None:
    wrong = ["--no-such-flag", "-Z"]
    for spelling, flag in by_spelling(OWN[name].flags).items():
        wrong.append(spelling if flag.metavar else f"{spelling}=maybe")
    if not OWN[name].usage:
        wrong.append("argument")
    assert [word for word in wrong if bare(*name.split(), word).status != EXIT_ARGS] == []


def test_all_durations_have_the_same_form() -> None:
    for command in OWN.values():
        for flag in command.flags:
            if flag.metavar == "DURATION":
                assert flag.parse("1d1.5s") == 86401.5
                for wrong in "-1s", "5", "", "9" * 400 + "s":
                    with pytest.raises(ValueError, match="must be"):
                        flag.parse(wrong)


def test_a_revision_that_looks_like_a_time_gets_a_note(capsys: pytest.CaptureFixture[str]) -> None:
    now = datetime.now(UTC).replace(microsecond=0)
    unix = int(now.timestamp())
    for flag in OWN_FLAGS["--since"], OWN_FLAGS["--until"], OWN_FLAGS["--at"]:
        for number in unix, unix * 1000, unix * 10**9, int(f"{now:%Y%m%d%H%M%S}"):
            assert flag.parse(str(number)) == number
            assert flag.parse(capsys.readouterr().err.split()[-1]) == now
        for number in 0, -5, 20270105, 1_000_000_042, 2**63 - 1:
            assert flag.parse(str(number)) == number and not capsys.readouterr().err


def test_all_sizes_have_the_same_form() -> None:
    is_size = re.compile(r"-(bytes|written|key-size|val-size)$").search
    parsers = [flag.parse for name, flag in OWN_FLAGS.items() if is_size(name)]
    parsers += [option.parse for name, option in OPTIONS.items() if is_size(name)]
    assert {(parse("1.5MiB"), parse("256Ki")) for parse in parsers} == {(3 << 19, 256 << 10)}
    assert {parse("262144B") for parse in parsers} == {256 << 10}
    for parse in OWN_FLAGS["--max-written"].parse, OPTIONS["quota-backend-bytes"].parse:
        assert [*map(parse, ("1TiB", "1.5GiB", "256Mi"))] == [1 << 40, 3 << 29, 1 << 28]


def test_a_subcommand_may_follow_flags(bare: Run) -> None:
    for typed, name in {
        "backup --archive a list": "backup list",
        "backup --archive list": "backup",
        "backup --data-dir verify restore": "backup restore",
        "bench --rate 5 sweep put": "bench sweep",
    }.items():
        assert f"Usage: kvnode {name} [".encode() in bare(*typed.split(), "--help").out


def test_a_context_is_never_taken_for_a_temporary_file(bare: Run) -> None:
    assert bare("context", "save", "a.part", "--user=ann").status == EXIT_ARGS
    assert bare("context", "save", "a", "--user=ann").status == 0
    Path("kvnode/contexts/b.part").touch()
    assert bare("context", "list").out == b"  a\n"


def test_a_value_that_looks_like_a_flag_can_be_attached() -> None:
    assert OWN["import"].parse("import", ["-m=--dry-run"]).message == "--dry-run"
    assert OWN["import"].parse("import", ["-m", "- a list"]).message == "- a list"


def test_etcdctl_commands_keep_their_rules(bare: Run) -> None:
    args = ALL["get"].parse("get", ["--limit=1", "--limit=2", "--order", "--prefix"])
    assert (args.limit, args.order) == (2, "--prefix")
    statuses = {
        "get a --typo": 1,
        "get a --limit": 1,
        "get a -w yaml": 4,
        "get": 128,
        "lease typo": 1,
        "typo": 1,
        "help typo": 1,
    }
    assert {line: bare(*line.split()).status for line in statuses} == statuses


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("history /shop/ --prefix", "`kvnode history --prefix PREFIX`"),
        ("history /shop/ --prefix --limit=3", "`kvnode history --prefix PREFIX`"),
        ("history --at 5m", "mean --until?"),
        ("history --from 5m", "mean --since?"),
        ("history -n 5", "mean --limit?"),
        ("history --json", "mean --write-out?"),
        ("history --follow", "`kvnode watch"),
        ("history -w yaml", "use -w"),
        ("history a --prefix b", "not both"),
        ("history --since 5 --until 3", "swap"),
        ("du backup.db", "--snapshot FILE"),
        ("rollback --to 3", "mean --at?"),
        ("rollback 3", "--at WHEN"),
        ("rollback --at 3", "needs a --prefix"),
        ("revert --to 3", "`kvnode rollback --prefix PREFIX --at WHEN`"),
        ("revert 5m", "`kvnode rollback --prefix PREFIX --at WHEN`"),
        ("revert --rev 3", "`kvnode revert REVISION`"),
        ("diff --since 5m", "mean --at?"),
        ("diff -o json", "--write-out FORMAT"),
        ("diff - --prune", "needs a --prefix"),
        ("diff - --format manifests", "unknown format"),
        ("diff - --documents all --documents 1", "such as 1,3"),
        ("diff - --exclude '[a]'", "only wildcard"),
        ("blame --rev 3", "mean --at?"),
        ("export --to a.yml", "mean --output?"),
        ("export -w yaml", "--format yaml"),
        ("export --format xml", "use --format"),
        ("export --format csv", "--print-value-only"),
        ("import --from h:1", "mean --source-endpoints?"),
        ("import --from-key a", "mean --source-key?"),
        ("import --from-revision 3", "mean --source-at?"),
        ("import - -m --dry-run", "needs an argument: -m"),
        ("import - -m --dryrun", "needs an argument: -m"),
        ("import - --source-user ann", "--source-user needs --source-endpoints"),
        ("diff --at 2 --source-cert a", "--source-cert needs --source-endpoints"),
        ("du --progress --no-progress", "choose one"),
        ("export --history a", "mean --timeline?"),
        ("backup restore --timeline a", "`kvnode backup restore NAME`"),
        ("backup verify --timeline a", "`kvnode backup verify NAME`"),
        ("import - -m a --message b", "--message is given twice"),
        ("render a b --prefix /base/ --prefix /shop/", "--prefix is given twice"),
        ("render a b --watch", "mean --follow?"),
        ("register a h:1 --interval 1s", "mean --every?"),
        ("backup folder", "--archive PLACE"),
        ("backup --to folder", "mean --archive?"),
        ("backup --archive ftp://h/a", "s3://bucket"),
        ("backup --keep 30", "use --keep-last"),
        ("backup --keep 30d", "needs --follow"),
        ("backup --follow --keep-last 3", "use --keep 30d"),
        ("backup --every 6h", "use cron"),
        ("backup restore --from folder", "mean --archive?"),
        ("backup restore --revision 3", "mean --at?"),
        ("backup restore folder", "add --archive"),
        ("migrate --from old", "mean --source-data-dir?"),
        ("verify --data-dir a", "`kvnode verify [FLAGS] DATA-DIR`"),
        ("bench --keep", "mean --keep-keys?"),
        ("bench --nodes 5", "mean --kubernetes-nodes?"),
        ("conformance --case typo", "--list"),
        ("conformance --timeout 5", "such as"),
        ("upgrade --finish", "status or finish"),
        ("upgrade status --consistency x", "use l"),
        ("context ls", "mean list?"),
    ],
)
def test_a_wrong_guess_gets_the_right_form(bare: Run, typed: str, advice: str) -> None:
    done = bare(*shlex.split(typed))
    assert done.status == EXIT_ARGS and advice in done.err


@pytest.mark.parametrize(
    ("typed", "status", "advice"),
    [
        ("get --prefix=/shop/", 1, "`kvnode get --prefix /shop/`"),
        ("get a --revision 3", 1, "mean --rev?"),
        ("del a --recursive", 1, "mean --prefix?"),
        ("watch a --since 5m", 1, "mean --rev?"),
        ("snapshot restore a --at 5m", 128, "`kvnode backup restore"),
        ("diff 2 4 --prefix /shop/", 2, "--at REVISION"),
        ("diff shop/", 2, "--prefix PREFIX"),
    ],
)
def test_guesses_with_other_statuses(bare: Run, typed: str, status: int, advice: str) -> None:
    done = bare(*typed.split())
    assert done.status == status and advice in done.err

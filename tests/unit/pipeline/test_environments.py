"""What .kvnode.yml may say, and that a pull request gains nothing by editing it."""

import json
import os
import shutil
from pathlib import Path

import pytest

from kvnode import pipeline
from kvnode.cli.main import load, run
from kvnode.pipeline import Environment, Files, OptionError, SourceError, sorter
from tests.support.files.pipeline_sources import write_files

SHEET = {"key-template": "flags/{flag}", "value-field": "enabled"}
ALLOWED = {
    *("prefix", "prune", "override", "max-deletes", "schema", "exclude", "ignore", "documents"),
    *("exact", "lists", "json-depth", "empty-map", "key-template", "value-field", "encoding"),
    "inline-comments",
}
FORBIDDEN = sorted(
    {
        flag.names.split()[0]
        for command in map(load, ("import", "diff", "export"))
        for flag in (*command.flags, *command.shared)
    }
    - ALLOWED
)


@pytest.fixture(autouse=True)
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The current folder is a checkout with the directory config/. Nothing else may be read."""
    names = "outside/a.yml", "repo/other/a.yml", "repo/config-old/a.yml", "repo/config/.git/a.yml"
    write_files(tmp_path, dict.fromkeys((*names, "repo/.git/a.yml"), "hunter2: 1"))
    write_files(tmp_path / "repo/config", {"base/web.yml": "port: 80", "prod/web.yml": "port: 443"})
    monkeypatch.chdir(tmp_path / "repo")


def define(top: dict | None = None, **options: object) -> None:
    own = {"layers": ["base", "prod"], "prefix": "/p/"} | options
    Path("config/.kvnode.yml").write_text(json.dumps({**(top or {}), "environments": {"p": own}}))


def keys(source: Environment | Files | None = None) -> dict[str, str]:
    source = source or Environment("p", "config")
    validated = pipeline.validate(source, override=isinstance(source, Environment))
    prefix = validated.prefix
    return {
        key.removeprefix(prefix).decode(): value.decode() for key, value, _ in validated.entries()
    }


def refusal(**file_options: object) -> str:
    with pytest.raises(pipeline.PipelineError) as caught:
        pipeline.validate(Environment("p", "config", **file_options))
    assert "hunter2" not in str(caught.value)
    return caught.value.flag_text


@pytest.mark.parametrize("allow_links", [False, True])
@pytest.mark.parametrize(
    "path",
    [
        *("../other/a.yml", "../config-old/a.yml", "../../outside/a.yml", "base/../../other/a.yml"),
        *("{cwd}/other/a.yml", "{cwd}/config/base/web.yml", "/dev/stdin", ".git/a.yml"),
        *("to-file.yml", "to-folder/a.yml", "to-git/a.yml", "to-link.yml", "to-similar/a.yml"),
    ],
)
def test_paths_stay_below_the_directory(path: str, allow_links: bool) -> None:
    os.symlink("../other/a.yml", "config/to-file.yml")
    os.symlink("to-file.yml", "config/to-link.yml")
    os.symlink("../../outside", "config/to-folder")
    os.symlink("../config-old", "config/to-similar")
    os.symlink(".git", "config/to-git")
    path = path.format(cwd=Path.cwd())
    for options in (
        {"layers": [path]},
        {"schema": path},
        {"layers": [os.path.dirname(path) or ".."]},
    ):
        define(**options)
        assert "stays below config and outside .git" in refusal(allow_links=allow_links)


@pytest.mark.parametrize("layer", ["base", "./base/", "to-base", "a..b/c", ".hidden", "-"])
def test_paths_below_the_directory_are_read(layer: str, monkeypatch: pytest.MonkeyPatch) -> None:
    write_files("config", {f"{name}/web.yml": "port: 80" for name in ("a..b/c", ".hidden", "-")})
    write_files("config", {"rules/s.yml": "required: [web]"})
    os.symlink("base", "config/to-base")
    os.symlink("rules/s.yml", "config/schema.yml")
    define(layers=[layer], schema="schema.yml")
    assert pipeline.validate(Environment("p", Path("config").absolute())).keys == 1
    monkeypatch.chdir("config")
    assert keys(Environment("p")) == {"web/port": "80"}


def test_a_link_inside_a_layer_needs_the_callers_consent() -> None:
    os.symlink("../../other/a.yml", "config/prod/a.yml")
    define()
    assert "a link leads out of the source" in refusal()
    assert "a/hunter2" in keys(Environment("p", "config", allow_links=True))


@pytest.mark.parametrize("path", ["config/.kvnode.yml", "config/base/.kvnode.yml"])
def test_options_are_not_read_through_a_link_that_leaves(path: str) -> None:
    define()
    Path(path).unlink(missing_ok=True)
    os.symlink(Path("other/a.yml").absolute(), path)
    assert "stays below config" in refusal()


@pytest.mark.parametrize("target", ["../outside", ".git"])
def test_the_directory_is_not_replaced_by_a_link_that_leaves(target: str) -> None:
    define(layers=["a.yml"])
    shutil.copy("config/.kvnode.yml", target)
    shutil.rmtree("config")
    os.symlink(target, "config")
    assert "a link leads out of the source" in refusal()
    assert keys(Environment("p", "config", allow_links=True)) == {"hunter2": "1"}


def test_the_options_and_the_layers_are_of_one_version() -> None:
    define()
    os.symlink("config", "current")
    environment = Environment("p", "current")
    assert keys(environment)
    shutil.copytree("config", "newer")
    os.remove("current")
    os.symlink("newer", "current")
    with pytest.raises(SourceError, match="replaced while it was read"):
        keys(environment)


@pytest.mark.parametrize("name", FORBIDDEN)
def test_no_other_flag_can_be_set(name: str) -> None:
    for top, own in (
        ({name: True}, {}),
        ({}, {name: True}),
        ({"files": {"*": {name: True}}}, {}),
        ({}, {"files": {"*": {name: True}}}),
        ({}, {name.replace("-", "_"): True}),
    ):
        define(top, **own)
        assert "unknown field" in refusal()


def test_the_forbidden_flags_include_the_dangerous_ones() -> None:
    dangerous = "endpoints password cacert output save allow-links allow-encrypted show-values"
    assert {*dangerous.split(), "show-values-of", "allow-empty"} <= set(FORBIDDEN)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"layers": []}, "length >= 1"),
        ({"layers": ["base"] * 101}, "length <= 100"),
        ({"layers": [""]}, "$.layers[0]"),
        ({"layers": ["a\0b"]}, "$.layers[0]"),
        ({"layers": ["base", "prd"]}, "config/prd: this layer is missing"),
        ({"prefix": ""}, "$.prefix"),
        ({"prefix": None}, "prefix has no value"),
        ({"max-deletes": None}, "max-deletes has no value"),
        ({"prefix": "/p/\n"}, "$.prefix"),
        ({"prune": "false"}, "$.prune"),
        ({"max-deletes": -1}, "max-deletes: the limit"),
        ({"max-deletes": "101%"}, "max-deletes: the limit"),
        ({"schema": {"$ref": "a"}}, "$.schema"),
        ({"exclude": ["!manual"]}, "without ./ or !"),
        ({"files": ["*.csv"]}, "expected a map below files"),
        ({"files": {"!a": {}}}, "start with ! or #"),
        ({"files": {"*": {"lists": "numbered"}}}, "unknown field `lists`"),
        ({"files": {"*a*b*c*": {}}}, "at most 3 wildcards"),
        ({"files": {"flag.csv": SHEET}}, "files 'flag.csv' selects nothing"),
        ({"files": {"web.yml": {"value-field": "a"}}}, "needs --key-template"),
        ({"documents": ["prd"]}, "no document is for the profile prd"),
        ({"files": {"web.yml": {"documents": ["prd"]}}}, "no document is for the profile prd"),
        ({"ignore": ["/web.yml"]}, "ignore: /web.yml matches no file"),
        ({"ignore": ["config/base/a.yml"]}, "matches no file"),
        ({"\x1b[2J\n::error::": 1}, "\\x1b[2J\\n::error::"),
    ],
)
def test_wrong_options(options: dict, error: str) -> None:
    define(**options)
    assert error in refusal()


@pytest.mark.parametrize(
    "options",
    [
        {"layers": ["base/web.yml"] * 99 + ["prod/web.yml"]},
        {"max-deletes": 0},
        {"max-deletes": "100%"},
        {"files": {"optional:flag.csv": SHEET, "*.csv": SHEET}},
        {"ignore": ["local.yml", "/base/absent.yml", "/staging/web.yml"]},
    ],
)
def test_right_options(options: dict) -> None:
    define(**options)
    assert [*keys().values()] == ["443"]


@pytest.mark.parametrize(
    ("name", "own", "same", "other"),
    [
        ("prefix", "/p/", "/p", "/"),
        ("prefix", "/p/", b"/p/", "/p/q/"),
        ("prefix", "/p2", "/p2/", "/p"),
        ("override", True, True, False),
        ("schema", "s.yml", "./config/s.yml", "other/a.yml"),
        ("schema", "s.yml", Path("config/s.yml"), {}),
    ],
)
def test_an_argument_must_agree(name: str, own: object, same: object, other: object) -> None:
    write_files("config", {"s.yml": "required: [web]"})
    define(**{name: own})
    assert pipeline.validate(Environment("p", "config"), **{name: same}).keys == 1
    with pytest.raises(OptionError, match=r"contradicts config/\.kvnode\.yml"):
        pipeline.validate(Environment("p", "config"), **{name: other})


@pytest.mark.parametrize("own", [{"encoding": "cp1252"}, {"files": {"*": {"encoding": "cp1252"}}}])
def test_an_option_of_files_must_agree(own: dict) -> None:
    define(**own)
    assert keys(Environment("p", "config", encoding="cp1252"))
    assert "encoding is set differently" in refusal(encoding="utf-8")


def test_the_file_cannot_restore_what_the_caller_ignores() -> None:
    write_files("config", {"prod/local.yml": "a: 1", "prod/.kvnode.yml": "ignore: ['!local.yml']"})
    define(ignore=["!local.yml"])
    assert "local/a" in keys()
    assert "local/a" not in keys(Environment("p", "config", ignore="local.yml"))


def test_patterns_start_at_the_directory_of_their_file() -> None:
    sheet = "flag,enabled\n{},true\n"
    write_files(
        "config",
        {
            "base/notes.txt": "",
            "base/sheets/a.csv": sheet.format("a"),
            "prod/b.csv": sheet.format("b"),
            "prod/.kvnode.yml": "files: {/b.csv: {key-template: 'own/{flag}'}}",
        },
    )
    top = {"ignore": ["/base/notes.txt"], "files": {"*.csv": SHEET}}
    define(top, files={"/base/sheets/": {"key-template": "sheets/{flag}"}})
    assert keys() == {"sheets/a": "true", "own/b": "true", "web/port": "443"}


def test_an_environment_replaces_the_options_at_the_top() -> None:
    write_files("config", {"base/a.yml": "b: [c]", "base/.kvnode.yml": "exclude: [z]"})
    define({"lists": "json", "exclude": ["x"]}, lists="numbered", exclude=["y"])
    assert keys()["a/b/0"] == "c"
    assert Environment("p", "config").exclude == ["x", "y", "z"]


def test_options_between_the_directory_and_a_layer_hold_or_are_refused() -> None:
    write_files("config", {"envs/p/a.yml": "a: 1", "envs/.kvnode.yml": "exclude: [a]"})
    define(layers=["envs/p"])
    assert not keys()
    write_files("config", {"envs/.kvnode.yml": "lists: numbered"})
    assert "other options would not be used" in refusal()


def test_a_sheet_beside_json_needs_no_environment() -> None:
    options = {"files": {"flags.csv": SHEET}}
    write_files("config/base", {"flags.csv": "flag,enabled\na,1\n", "db.json": '{"pool": 5}'})
    write_files("config/base", {".kvnode.yml": json.dumps(options)})
    assert keys(Files("config/base")) == {"db/pool": "5", "flags/a": "1", "web/port": "80"}
    assert keys(Files("config/base/flags.csv")) == {"flags/a": "1"}
    assert keys(Files("config/base/db.json")) == {"pool": "5"}

    def schema(kind: str) -> dict:
        return {"properties": {"flags": {"additionalProperties": {"type": kind}}}}

    pipeline.validate("config/base", schema=schema("string"))
    with pytest.raises(SourceError, match="flags/a does not match"):
        pipeline.validate("config/base", schema=schema("integer"))


def test_a_layer_that_is_missing_may_have_had_exclusions() -> None:
    define(layers=["base", "generated"])
    with pytest.raises(SourceError, match="config/generated: this layer is missing or empty"):
        Environment("p", "config")
    os.mkdir("config/generated")
    with pytest.raises(SourceError, match="config/generated: this layer is missing or empty"):
        Environment("p", "config")
    write_files("config/generated", {".kvnode.yml": "exclude: [manual]"})
    assert Environment("p", "config").exclude == ["manual"]


@pytest.mark.parametrize("run_bytes", [50_000, 1 << 30])
@pytest.mark.parametrize(
    "files",
    [
        {"base/a.csv": "k,v\nx,1\nx,2\n"},
        {"base/part-0.csv": "k,v\nx,1\n", "base/part-1.csv": "k,v\nx,2\n"},
        {"base/a.csv": "k,v\nx," + "1" * 70_000 + "\nx,2\n"},
        {"base/a.yml": "x: 1\nx: 2\n"},
    ],
)
def test_layers_excuse_no_repeat_inside_one_layer(files: dict, run_bytes: int, monkeypatch) -> None:
    monkeypatch.setattr(sorter, "PIPELINE_RUN_BYTES", run_bytes)
    top = {"files": {"*.csv": {"key-template": "{k}"}}}
    write_files("config", {"prod/a.csv": "k,v\nx,3\n", **files})
    define(top)
    assert "given twice" in refusal()
    assert pipeline.validate(Environment("p", "config"), override=True).keys
    define(top, override=True)
    assert pipeline.validate(Environment("p", "config")).keys


def test_a_row_overrides_that_of_an_earlier_layer() -> None:
    write_files("config", {"base/a.csv": "k,v\nx,1\n", "prod/a.csv": "k,v\nx,2\n"})
    define({"files": {"*.csv": {"key-template": "{k}"}}})
    assert pipeline.validate(Environment("p", "config")).keys == 2


def define_two(prefix: str, **options: object) -> None:
    environments = {
        "p": {"layers": ["base"], "prefix": "/p"} | options,
        "q": {"layers": ["base"], "prefix": prefix},
    }
    Path("config/.kvnode.yml").write_text(json.dumps({"environments": environments}))


def test_an_environment_must_exclude_one_inside_its_prefix() -> None:
    for exclude in [], ["eu/web"]:
        define_two("/p/eu", exclude=exclude)
        assert "q has its prefix inside" in refusal()
        assert "`exclude: ['optional:eu/**']`" in refusal()
        assert pipeline.validate(Environment("q", "config")).keys == 1
    for prefix, exclude in ("/p/eu", ["optional:eu/**"]), ("/p/eu/a", ["eu"]), ("/p2", []):
        define_two(prefix, exclude=exclude, prune=True)
        assert pipeline.validate(Environment("p", "config")).keys == 1


def test_an_environment_does_not_prune_a_shared_prefix() -> None:
    define_two("/p/", prune=True)
    assert "q has the same prefix" in refusal()
    define_two("/p/")
    assert pipeline.validate(Environment("p", "config")).keys == 1
    with pytest.raises(OptionError, match="q has the same prefix"):
        pipeline.plan(None, Environment("p", "config"), prune=True)


def test_environments_on_different_clusters_may_share_keys() -> None:
    def define_clusters(first: object, second: object, prefix: str = "/p/") -> None:
        own = {"layers": ["base"], "prefix": "/p/", "prune": True, "cluster-id": first}
        environments = {"p": own, "q": own | {"cluster-id": second, "prefix": prefix}}
        Path("config/.kvnode.yml").write_text(json.dumps({"environments": environments}))

    for prefix in "/p/", "/p/inner/":
        define_clusters("cdf818194e3a8c32", 1234, prefix)
        assert pipeline.validate(Environment("p", "config")).keys == 1
    for same in "CDF818194E3A8C32", "0xcdf818194e3a8c32", 0xCDF818194E3A8C32:
        define_clusters("cdf818194e3a8c32", same)
        assert "q has the same prefix" in refusal()
    for wrong in "production", "0", 1 << 64, "1" + "f" * 16, ["a"], True:
        define_clusters(wrong, "1")
        assert "cluster-id must be an ID" in refusal()


@pytest.mark.parametrize("link", ["link", "config/link"])
def test_the_patterns_above_a_folder_also_hold_through_a_link(link: str) -> None:
    write_files("config/a/b", {"db.yml": "{host: a, pw: hunter2}", "key.yml": "a: hunter2"})
    write_files("config", {".kvnode.yml": "{ignore: [/a/b/key.yml], exclude: [a/b/db/pw]}"})
    os.symlink(os.path.abspath("config/a/b"), link)
    assert pipeline.validate(link).excluded == [b"db/pw"]
    assert keys(Files(link)) == {"db/host": "a"}
    assert keys(Files(f"{link}/db.yml")) == {"host": "a"}


def test_the_patterns_above_a_layer_also_hold_through_a_link() -> None:
    write_files("config/a/b", dict.fromkeys(("one.yml", "two.yml"), "a: hunter2"))
    write_files("config/a", {".kvnode.yml": "ignore: [one.yml]", "b/web.yml": "port: 1"})
    os.symlink("a/b", "config/link")
    define({"ignore": ["/a/b/two.yml"]}, layers=["base", "link"])
    assert keys() == {"web/port": "1"}


@pytest.mark.parametrize("text", ["port: 443", "{a: 1, a: 2}", "port: {a: 1}"])
def test_an_error_offers_override_only_if_the_environment_allows_it(text: str) -> None:
    write_files("config", {"prod/web.yml": text})
    define(override=False)
    assert "--override" not in refusal()
    assert "`override: true`" in refusal()
    define(override=True)
    assert keys()


@pytest.mark.parametrize("command", ["export", "revert 2", "rollback --at 2"])
def test_a_command_without_allow_links_does_not_offer_it(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    define()
    os.chdir("other")
    os.symlink("../config", "link")
    assert run([*command.split(), "--env=p", "--env-dir=link"]) == 1
    printed = capsys.readouterr().err
    assert "link: a link leads out" in printed and "--allow-links" not in printed


@pytest.mark.parametrize(
    ("in_folder", "named"),
    [
        ({"web.yml": "db: {pw: default}"}, {"prod.properties": "db.pw=real"}),
        ({"web.properties": "db.pw=default"}, {"prod.yml": "db: {pw: real}"}),
        ({"web.yml": "admins: [ann]"}, {"prod.properties": "admins[0]=bob"}),
    ],
)
def test_a_named_layer_is_refused_for_a_folders_path_in_springs_spelling(
    in_folder: dict[str, str], named: dict[str, str]
) -> None:
    write_files("config/defaults", in_folder)
    write_files("config", named)
    define(layers=["defaults", *named])
    assert "its keys would not meet those of config/defaults/web." in refusal()


@pytest.mark.parametrize("pattern", ["optional:application-dev/pw", "optional:*-dev/**"])
def test_a_pattern_with_the_name_of_a_profiles_file_publishes_no_secret(pattern: str) -> None:
    write_files("config/base", {"application.yml": "a: 1", "application-dev.yml": "pw: hunter2"})
    define(documents=["dev"], exclude=[pattern])
    assert "add a pattern that matches /p/application/pw" in refusal()
    define(documents=["dev"], exclude=[pattern, "application/pw"])
    assert keys() == {"application/a": "1", "web/port": "443"}

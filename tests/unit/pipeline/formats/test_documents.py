"""YAML, JSON, TOML, .env, .properties, and the exports of Consul and etcdctl."""

import random
from contextlib import suppress

import pytest

from kvnode.pipeline import SourceError
from tests.support.files.pipeline_sources import pairs, read_text

VALID = [
    (
        "a.yml",
        "pin: 0123\nlog: off\nv: 1.10\nt: 12:30\non: x\nn: null\nd: 2001-01-01\ne: =",
        {
            "pin": "0123",
            "log": "off",
            "v": "1.10",
            "t": "12:30",
            "on": "x",
            "n": "null",
            "d": "2001-01-01",
            "e": "=",
        },
    ),
    ("a.yml", "db: {hosts: [a, b]}", {"db/hosts": '["a","b"]'}),
    (
        "a.yml",
        "l: [1.10, '1', 0123, true, off, !!str 5, {b: ä, a: }, []]",
        {"l": '[1.10,"1","0123",true,"off","5",{"b":"ä","a":null},[]]'},
    ),
    ("a.yml", "a:\nb: {}\nc: []", {"a": "", "b": "{}", "c": "[]"}),
    (
        "a.yml",
        "a: &a {x: 1, y: 1}\nb: {x: 2, <<: [*a, {y: 3, z: 3}]}",
        {"a/x": "1", "a/y": "1", "b/x": "2", "b/y": "1", "b/z": "3"},
    ),
    ("a.yml", "---\na: |\n  x\nb: !!binary aGk=\n---\n", {"a": "x\n", "b": "hi"}),
    ("a.yml", "apiVersion: 1\nx: {kind: metadata}", {"apiVersion": "1", "x/kind": "metadata"}),
    ("a.yml", "# nothing yet", {}),
    ("a.yml", "a: ! '%x'\n! 'b': ! [! 1, 1]", {"a": "%x", "b": '["1",1]'}),
    (
        "appsettings.Development.json",
        '// "x": 1\n{"a": "http://b/*c*/,]", /* "d":\n */ "e": [1,], // f\n}',
        {"a": "http://b/*c*/,]", "e": "[1]"},
    ),
    (
        "a.yml",
        "l: [False, ~, TRUE, Null, '~', +1, .5, 1., 1e3, 0x1F, 0o17, .inf, !!int '7']\nb: ~",
        {"l": '[false,null,true,null,"~",1,0.5,1.0,1e3,31,15,".inf",7]', "b": "~"},
    ),
    ("a.yml", "a: &x 1\nb: *x\nc: &x [&x 2]\nd: *x", {"a": "1", "b": "1", "c": "[2]", "d": "2"}),
    (
        "a.json",
        '{"a":8080,"b":1.10,"c":true,"d":null,"e":{"f":[1e3,"\\":",{}]}}',
        {"a": "8080", "b": "1.10", "c": "true", "d": "null", "e/f": '[1e3,"\\":",{}]'},
    ),
    ("a.json", '{"header":{"colour":"red"}}', {"header/colour": "red"}),
    (
        "a.toml",
        "v = 1.10\n[db]\non = true\nn = 0x10\nt = 1979-05-27T07:32:00Z\n[[s]]\nx = +1.0",
        {
            "v": "1.10",
            "db/on": "true",
            "db/n": "16",
            "db/t": "1979-05-27T07:32:00Z",
            "s": '[{"x":1.0}]',
        },
    ),
    (
        ".env",
        "# c\nB=1\r\nP='a${B}#c'\nexport Q=\"${B}\n2\" # c\nE=",
        {"B": "1", "P": "a${B}#c", "Q": "1\n2", "E": ""},
    ),
    ("a.properties", "a=\\u00e4\r\n! c\nb.c : ä\\\n  x\nd", {"a": "ä", "b.c": "äx", "d": ""}),
    ("a.toml", "f = 1_000.50", {"f": "1000.50"}),
    (
        "a.toml",  # all that is new in TOML 1.1
        'db = {\n  at = 07:32, # c\n  s = "\\e\\x41",\n}\nt = 1979-05-27 07:32Z',
        {"db/at": "07:32:00", "db/s": "\x1bA", "t": "1979-05-27T07:32:00Z"},
    ),
    (
        ".env",
        r"A='a\\b\n'" "\n" r"export B = 'it\'s\\' # 'c'" "\n" r'C="a\\b"' "\nD=x='y'",
        {"A": r"a\\b\n", "B": r"it's\\", "C": r"a\b", "D": "x='y'"},
    ),
    ("a.json", '[{"key":"d/","flags":0,"value":""},{"key":"d/e/","flags":0,"value":null}]', {}),
    ("a.env", 'A="x\r\ny"\r\n', {"A": "x\ny"}),
    ("a.env", "A= # comment\nB=#x", {"A": "", "B": "#x"}),
    (
        "a.env",
        "A=x\nB=${A}/${A}\nC=\"$A ${B}\"\nD='${E}'\nH=$2b$12$a{b}",
        {"A": "x", "B": "x/x", "C": "$A x/x", "D": "${E}", "H": "$2b$12$a{b}"},
    ),
    (
        "a.ini",
        "; c\nTop=1\n[DEFAULT]\na=%(b)s\n[ db ] ; c\n"
        '  Host = "a ;b"\n  c: #fff\n[e]\n[f]\ng=\n x\n y>=1\n http://z?a=b',
        {
            "Top": "1",
            "DEFAULT/a": "%(b)s",
            "db/Host": "a ;b",
            "db/c": "#fff",
            "f/g": "\nx\ny>=1\nhttp://z?a=b",
        },
    ),
    (
        "a.yml",
        "a: &a\nb: *a\nc: &c 1\nd: ['?x', {? e : f}]",
        {"a": "", "b": "", "c": "1", "d": '["?x",{"e":"f"}]'},
    ),
    ("a.yml", "a: 5\xa0km\nb: '\xa0'", {"a": "5\xa0km", "b": "\xa0"}),
    ("a.properties", "a=b,\\\n  [c]\n[d]=e", {"a": "b,[c]", "[d]": "e"}),
    (
        "a.json",
        '[{"key":"d/","flags":0,"value":"MQ=="},{"key":"e","flags":0,"value":null}]',
        {"d/": "1", "e": ""},
    ),
    ("a.json", '{"kvs":[{"key":"YQ=="}]}', {"a": ""}),
    ("a.json", '{"header":{"cluster_id":1,"revision":5}}', {}),
    ("a.jsonl", '{"key":"a","value":"1"}', {"a": "1"}),
]
ALIAS_BOMB = "a0: &a0 x\n" + "".join(f"a{n + 1}: &a{n + 1} [{f'*a{n},' * 10}]\n" for n in range(12))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize(("name", "text", "expected"), VALID)
def test_values_are_stored_as_written(
    name: str, text: str, expected: dict[str, str], encoding: str
) -> None:
    contents = read_text((("\ufeff" if "16" in encoding else "") + text).encode(encoding), name)
    assert contents.problems == contents.notes == []
    assert {key.decode(): value.decode() for key, value in pairs(contents).items()} == expected


@pytest.mark.parametrize(
    ("name", "text", "lines", "reason"),
    [
        (
            "a.json",
            '{"a/b":1,"a":{"b":2}}',
            [1],
            "a/b is given twice, at a.json:1:2 and a.json:1:15",
        ),
        ("a.json", '{"l":[{"x":1}],\n"a":"secret",\n"a":2}', [3], "a.json:2:1 and a.json:3:1"),
        (
            "a.json",
            '{"l":[{"x":1,\n"x":2}]}',
            [2],
            "x is given twice, at a.json:1:8 and a.json:2:1",
        ),
        ("a.json", '{"a":1,\n"b":secret}', [2], "not JSON"),
        ("a.json", '{"a":"secret\\ud800"}', [1], "not a valid character"),
        ("a.json", b'{\n"a":"\xff"}', [2], "not UTF-8"),
        ("a.json", '{"a": 1\n// secret\n}', [2], "JSON has no comments"),
        ("appsettings.json", '{"a": 1}\n' + "/* " * 100_000, [2], "must be closed"),
        ("appsettings.json", '/*\n*/{"a": [,]}', [2], "not JSON"),
        ("a.json", "", [1], "not JSON"),
        ("a.json", "[" * 100_000, [1], "nested too deeply"),
        ("a.yml", "a: " + "[" * 100_000, [1], "nest"),
        ("a.yml", "a: &a [*a]", [1], "contains itself"),
        ("a.yml", ALIAS_BOMB, [7], "make the source too large"),
        ("a.yml", "p: 1\n---\np: 2", [3], "follows the one in line 1"),
        ("a.yml", "a: 1\na: secret", [2], "a.yml:1:1 and a.yml:2:1"),
        (
            "a.yml",
            "a: {x: 1}\nb: 1\na: {y: secret}",
            [3],
            "a is given twice, at a.yml:1:1 and a.yml:3",
        ),
        ("a.json", '{"a": {"x": 1},\n"a": {"y": 1}}', [2], "a is given twice"),
        ("a.yml", "a: 1\nb: secret: c", [2], "not YAML"),
        ("a.yml", "a: 1\nb: *secret", [2], "undefined alias"),
        ("a.yml", "a: 1\nb: !secret", [2], "unknown tag"),
        ("a.yml", "a: 1\nb: {{secret}}", [2], "add quotes"),
        ("a.yml", b"a: 1\nb: \xff", [2], "not UTF-8"),
        ("a.yml", "a: 1".encode("utf-16-le"), [1], "without a byte order mark"),
        ("a.yml", "a: 1\nb: 2".encode("utf-16")[:-1], [2], "not UTF-16LE"),
        ("a.yml", "a: 1\nb: !!secret", [2], "with ! in quotes"),
        ("a.yml", "a: 1\nb: !", [2], "with ! in quotes"),
        ("a.yml", "a: 1\nb: &secret", [2], "with & in quotes"),
        ("a.yml", "a: 1\nb: &secret:1", [2], "with & in quotes"),
        ("a.yml", "a: 1\nb: &secret!1", [2], "in quotes"),
        ("a.yml", "a: 1\nb: @secret", [2], "in quotes"),
        ("a.yml", "ä: 1\nb: [?secret]", [2], "with ? in quotes"),
        ("a.yml", "a:\n\tb: secret", [2], "a tab"),
        ("a.yml", "a: 1\nb:\xa0secret\nc: 1", [2], "U+00A0"),
        ("a.yml", "a:\n  b:\xa0secret", [2], "U+00A0"),
        ("a.yml", "a: 1\nb: 2\xa0# secret", [2], "U+00A0"),
        ("a.yml", "a:\n  -\xa0secret", [2], "U+00A0"),
        ("a.yml", "a:\n\ufeffb: secret", [2], "U+FEFF"),
        ("a.json", '{"a": 1,\n}', [1], "trailing comma"),
        ("a.json", '{\n\xa0"a": 1}', [2], "U+00A0"),
        ("a.json", '{"key": "a", "value": "secret"}', [1], "--format jsonl"),
        ("a.env", "A=${secret}\nB=${A:-b}\nC=${PATH}\nD=${", [1, 2, 3, 4], "single quotes"),
        (
            "a.env",
            "A0=xxxxxxxx\n" + "".join(f"A{n + 1}={f'${{A{n}}}' * 9}\n" for n in range(9)),
            [8],
            "too large",
        ),
        ("a.env", b"A=1\nB=\xe4", [2], "--encoding"),
        ("a.properties", b"a=\xc3\xa4\n# \xe4", [2], "--encoding"),
        ("a.properties", "a=1\n[db]\nb=secret", [2], "looks like INI"),
        ("a.properties", "server:\n  port: secret", [1], "looks like YAML"),
        ("a.properties", '{"a": 1}', [1], "looks like JSON"),
        ("a.toml", "a = 1\r\nb =\xa01", [2], "U+00A0"),
        ("a.toml", "a = 1\rb = 1", [1], "CR"),
        ("a.jsonl", "// secret", [1], "no comments"),
        ("a.jsonl", '[\n{"key": "a", "value": "secret"}]', [1], "JSON array"),
        ("a.properties", "```\na=secret\n```", [0], "Markdown"),
        ("a.ini", "[a]\n=secret", [2], "not INI"),
        ("a.ini", "[a]\nsecret", [2], "not INI"),
        ("a.ini", "[a]\nb=1\n[a]", [3], "given twice"),
        ("a.ini", "[a]\nb=1\nb=secret", [3], "a.ini:2 and a.ini:3"),
        ("a.ini", "a=1\n\n[a]\nb=1", [3], "a.ini:1 and a.ini:3"),
        ("a.ini", "[a]\nb=secret ; c", [2], "comment"),
        ("a.ini", "[a]\nb=1\n  c=secret", [2], "indented"),
        *(
            ("a.ini", f"[a]\nb={value}\n  {line}", [2], "indented")
            for value in ("", "1", "1\n  2")
            for line in ("[b]", "c=secret", "c: secret", "my key = secret", "c[]=secret")
        ),
        ("a.ini", "[a]\nb= # secret", [2], "comment"),
        ("a.ini", '[a]\nb="secret";c', [2], "comment"),
        ("a.ini", "[a]\nLogging:Level=secret", [2], "both : and ="),
        ("a.ini", "[a] b=secret", [1], "not INI"),
        ("a.env", "A=1\nB=$${A}", [2], "single quotes"),
        ("a.env", ';B=1\n//B=1\n"A"=1\n$env:A=secret', [1, 2, 3, 4], "starts with #"),
        ("a.properties", "a=1\r[db]\rb=secret", [2], "looks like INI"),
        ("a.properties", b"a=1\rb=2\rc=\xe4", [3], "not UTF-8"),
        ("a.yml", "s:\n  - a\n  -\xa0secret\n", [3], "U+00A0"),
        ("a.yml", "a: !reset null", [1], "write null"),
        ("a.yml", "a: !override [secret]", [1], "remove the tag"),
        ("a.yml", "a: !vault |\n  secret", [1], "decrypt"),
        ("a.yml", "secret", [1], "expected a map"),
        ("a.toml", "a = 1\nb = secret", [2], "not TOML"),
        ("a.toml", 'b = 0\n"a/b" = 1\n[a]\nb = 2', [4], "a.toml:2 and a.toml:4"),
        ("a.toml", '"a/b" = 1\na = {\n  b = 2,\n}', [3], "a.toml:1 and a.toml:3"),
        ("a.toml", "a = { # c\n" + "b." * 50 + "b = 1}", [2], "nested too deeply"),
        ("a.toml", "a = " + "{b = [\n" * 50_000, [1], "nested too deeply"),
        ("a.env", "A=1\n\nsecret\nB='secret\n", [3, 4], "expected NAME=VALUE"),
        ("a.properties", "a=\\\n1\nb=\\usecret\n\nc=C:\\users", [3, 5], "invalid \\u escape"),
        ("a.json", '[{"key":"a","flags":0,"value":"secret!"},\n{"key":"b"}]', [1, 2], "base64"),
        ("a.json", '{"kvs":[{"key":"YQ=="}],"more":true,"count":2}', [1], "without --limit"),
    ],
    ids=lambda item: repr(item)[:30],
)
def test_errors_name_the_line_and_show_no_value(
    name: str, text: str | bytes, lines: list[int], reason: str
) -> None:
    try:
        problems = read_text(text, name).problems
    except SourceError as error:  # it can't be skipped
        problems = error.problems
    assert [(problem.source, problem.line) for problem in problems] == [
        (name, line) for line in lines
    ]
    assert reason in problems[0].reason and "secret" not in repr(problems)


def test_profiles_can_be_stored_whole() -> None:
    text = b"p: 1\n---\np: 2"
    assert pairs(read_text(text, "a.yml", format="files")) == {b"a.yml": text}


def test_consul_flags_get_a_note() -> None:
    [warning] = read_text('[\n{"key":"a","flags":7,"value":""}]', "a.json").notes
    assert warning.startswith("a.json:2: Consul's flags are dropped")


def test_leased_keys_of_etcdctl_are_left_out() -> None:
    contents = read_text('{"kvs":[{"key":"YQ==","lease":7},{"key":"Yg=="}],"count":2}', "a.json")
    assert pairs(contents) == {b"b": b""} and contents.leased == 1


@pytest.mark.slow(seconds=20)
def test_corrupt_files_are_read_or_reported() -> None:
    rng = random.Random(1)
    for name, text, _ in VALID * 40:
        data = bytearray(text.encode() if isinstance(text, str) else text)
        for _ in range(2):
            data[rng.randrange(len(data))] = rng.choice(b"\0\xff\r\n\\\"'[]{}:,=&*!<%?-u0 ")
        with suppress(SourceError):
            assert all(problem.line for problem in read_text(bytes(data), name).problems)

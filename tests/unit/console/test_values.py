"""How the page formats values. Node.js runs its modules, which is far cheaper than a browser."""

import json
import random
import re
import shutil
import subprocess
from base64 import b64encode
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvnode.base.text.sizes import format_size
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.console.server import STATIC
from tests.support.servers.console import DEPLOYMENT, kubernetes_values

NODE = ["node", "--input-type=module", "-e"]
Call = Callable[..., Any]
SERVE = """
globalThis.location = { search: "" };
const functions = {};
for (const name of ["values", "json", "parts", "line_endings", "vendor/libraries"]) {
  Object.assign(functions, await import(`./${name}.js`));
}
functions.edit = (doc, changes) => (
  functions.withChanges(doc, functions.EditorState.create({ doc }).changes(changes)));
for await (const line of (await import("readline")).createInterface(process.stdin)) {
  const [name, ...parameters] = JSON.parse(line);
  console.log(JSON.stringify(functions[name](...parameters)));
}"""
TYPE = encode_fields([(1, "v1"), (2, "Pod")])


@pytest.fixture(scope="module")
def js() -> Iterator[Call]:
    """Calls a function of the page. Bytes become a value in base64."""
    if not shutil.which("node") or subprocess.run([*NODE, "0"]).returncode != 0:
        pytest.skip("needs Node.js")

    def call(*words: object) -> Any:
        assert node.stdin and node.stdout
        print(json.dumps(words, default=lambda data: b64encode(data).decode()), file=node.stdin)
        return json.loads(node.stdout.readline())

    with subprocess.Popen(
        [*NODE, SERVE],
        cwd=STATIC,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        encoding="utf-8",
        bufsize=1,
    ) as node:
        yield call


@pytest.mark.full
def test_the_page_and_the_commands_agree_on_sizes(js: Call) -> None:
    texts = {
        0: "0 B",
        0.4: "0 B",
        1023: "1023 B",
        1024: "1 KiB",
        1280: "1.3 KiB",
        102_912: "101 KiB",
        (1 << 20) - 1: "1 MiB",
        6_700_000: "6.4 MiB",
        2 << 30: "2 GiB",
        1 << 60: "1048576 TiB",
    }
    for size, text in texts.items():
        assert js("size", size) == format_size(size) == text


def shown(js: Call, value: bytes) -> list[str]:
    return js("toReadable", value, js("formatToShow", "k", value)).split("\n")


def pod(body: bytes) -> bytes:
    return b"k8s\0" + encode_fields([(1, TYPE), (2, body)])


def test_a_new_image_is_one_line_of_a_deployment(js: Call) -> None:
    old, new = (shown(js, value) for value in kubernetes_values()[DEPLOYMENT])
    assert new[:4] == [
        "kind: Deployment",
        "apiVersion: apps/v1",
        "name: blackbox-exporter",
        "namespace: monitoring",
    ]
    image = '        2: "quay.io/prometheus/blackbox-exporter:%s"'
    assert [(line, other) for line, other in zip(old, new, strict=False) if line != other][:2] == [
        ("  generation: 1", "  generation: 2"),
        (image % "v0.28.0", image % "v0.99.0"),
    ]


def test_real_objects_are_text(js: Call) -> None:
    for key, (*_, value) in kubernetes_values().items():
        lines = shown(js, value)
        assert any(key.rpartition("/")[2] in line for line in lines[:8])
        assert len(lines) > 20 and not any("# hex" in line for line in lines)
        assert js("maybeKind", value[:200]) == (None if value[0] == ord("{") else lines[0][6:])


def test_fields_of_every_type(js: Call) -> None:
    body = encode_fields([(2, 2**64 - 1), (3, 2**53 + 1), (4, "hi"), (5, b"\xff\0"), (6, "a\nb")])
    assert shown(js, pod(body + b"\x3d\1\2\3\4"))[3:] == [
        "2: -1",
        "3: 9007199254740993",
        '4: "hi"',
        "5: | # hex",
        "  ff 00",
        "6: |",
        "  a",
        "  b",
        "7: | # hex",
        "  01 02 03 04",
    ]


@pytest.mark.full
def test_corrupt_and_deep_objects_are_shown(js: Call) -> None:
    value, rng = kubernetes_values()[DEPLOYMENT][0], random.Random(1)
    assert shown(js, value[:-9])[:4] == [
        "kind: Deployment",
        "apiVersion: apps/v1",
        "",
        "unreadable: | # hex",
    ]
    for _ in range(100):
        at = rng.randrange(rng.choice([40, len(value)]))
        assert shown(js, value[:at] + rng.choice([b"", b"\xff" * 11, b"\0"]) + value[at + 1 :])
    body = b"\0"
    for _ in range(20_000):
        body = encode_fields([(1, body)])
    assert max(map(len, shown(js, pod(body)))) < 200
    for other in (b"k8s\0", b"k8s\0\x0a\xff", b"k8s:enc:aescbc:v1:key1:\xff\0"):
        assert js("formatToShow", "k", other) == js("formatToShow", "k", value, other) == "hex"


@pytest.mark.parametrize(
    "line",
    [
        '{"n":1,"id":12345678901234567890,"id":1.10e+2,"e":[],"o":{},"s":"\\u00e9\\/ {\\",: ]"}',
        '{"n": 1, "list": [1, {"a": null}], "2": -0}\n',
        '  { "n" : 1 , "l" : [ 1 , [ ] ] }\r\n',
        '{"n":1,"deep":' + "[" * 5000 + "]" * 5000 + "}",
    ],
    ids=range(4),
)
def test_indenting_changes_only_spaces(js: Call, line: str) -> None:
    text = js("indented", line)
    assert text.startswith('{\n  "n": 1,\n') and len(text) < len(line) + 5000
    assert "".join(text.split()) == "".join(line.split())


def test_only_json_on_one_line_is_indented(js: Call) -> None:
    for text in ('{\n "a":[1,2]}', "{broken}", " 12 ", ""):
        assert js("indented", text) == text


@pytest.mark.full
def test_random_edits_keep_all_other_bytes(js: Call) -> None:
    rng = random.Random(1)
    for _ in range(300):
        text = "".join(rng.choices(["a", "é", "\n", "\r", "\r\n"], k=rng.randrange(12)))
        places = re.findall(r"\r\n|.", text, re.DOTALL)  # an editor's position counts each once
        a, b, c, d = sorted(rng.choices(range(len(places) + 1), k=4))
        changes = [{"from": a, "to": b, "insert": "X"}, {"from": c, "to": d, "insert": "Y"}]
        assert js("edit", text, changes) == "".join(
            [*places[:a], "X", *places[b:c], "Y", *places[d:]]
        )
        retyped = re.sub(r"\r\n?", "\n", "".join(places[a:d]))
        assert js("edit", text, {"from": a, "to": d, "insert": retyped}) == text


def test_a_duration_has_two_units(js: Call) -> None:
    texts = {0.4: "0 s", 59: "59 s", 61: "1 min 1 s", 3601: "1 h", 10_739: "2 h 58 min"}
    for seconds, text in (texts | {86_400_000 + 7200: "1,000 d 2 h"}).items():
        assert js("duration", seconds) == text


@pytest.mark.parametrize(
    ("path", "stored", "value", "expected"),
    [
        ("a.JSON", None, b"oops", "json"),
        ("a.yml", None, b"{a: 1", "yaml"),
        ("a", None, b'{"a": 1,}', "json"),
        ("a", None, b"{a: 1}", "json"),
        ("a", b"[1]", b"1]", "json"),
        ("a", None, b"a: [1\n", "yaml"),
        ("a", None, b"[section]\nx=1", None),
        ("a", None, b"{{name}}", None),
        ("a", None, b"[::1]:80", None),
        ("a", b"on", b"off", None),
    ],
)
def test_which_values_are_checked(
    js: Call, path: str, stored: bytes | None, value: bytes, expected: str | None
) -> None:
    assert js("formatToCheck", path, "text", stored, value) == expected

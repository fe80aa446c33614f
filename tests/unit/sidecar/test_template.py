"""Boolean tests and conversions in a template, and when its files are read."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from kvnode import CallerError
from kvnode.sidecar import template_files
from kvnode.sidecar.rendered_files import RenderedFiles
from kvnode.sidecar.template import Template
from tests.support.files.pipeline_sources import write_files


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def template(text: str) -> Template:
    """In `text`, v is the value of the key a."""
    Path("in.j2").write_text('{% set v = keys()["a"] %}' + text)
    return Template("in.j2")


def render(template: Template, value: str) -> str:
    kvs = [
        SimpleNamespace(key=key, value=value.encode(), metadata=b"") for key in (b"/p/a", b"/p/b")
    ]
    return template.render(b"/p/", kvs).decode()


@pytest.mark.parametrize(
    "text",
    [
        "{% if v %}x{% endif %}",
        "{% if false %}{% elif v | lower %}x{% endif %}",
        "{% if true and v %}x{% endif %}",
        "{% for item in [v] if item %}x{% endfor %}",
        "{% macro m(one) %}{{ 1 if one }}{% endmacro %}{{ m(v) }}",
        "{{ not v.split(',')[0] }}",
        "{{ not key('a') | tojson | fromjson }}",
        "{{ v or 1 }}",
        "{{ v and 1 }}",
        "{{ v | default(1, true) }}",
        "{{ keys().values() | select | list }}",
        "{{ keys().items() | rejectattr(1) | list }}",
        "{{ keys().values() | select('eq', false) | list }}",
        "{{ v == false }}",
        "{{ true != v }}",
        "{{ v is false }}",
        "{{ v in [false] }}",
        "{% set off = false %}{{ v == off }}",
        "{% include 'part' %}",
    ],
)
def test_false_text_is_never_true(text: str) -> None:
    Path("part").write_text("{{ not v }}")
    made = template(text)
    for value in "false", "No", "OFF\n", "0":
        with pytest.raises(CallerError, match=r":1: the text .*`\| bool`.*'/p/a'"):
            render(made, value)
    for value in "", "none of these":
        render(made, value)


@pytest.mark.parametrize(
    ("expression", "value", "result"),
    [
        ("1 if v | bool else 2", "False\n", "2"),
        ("v | bool | int", "on", "1"),
        ("key('missing', false) | bool", "", "false"),
        ("v | fromjson | bool", "0", "false"),
        ("'' or v", "0", "0"),
        ("v == '0' and v != ''", "0", "true"),
        ("v | default(1)", "0", "0"),
        ("[v] | select('ne', '') | list | tojson", "0", '["0"]'),
        ("v | int", " -010\n", "-10"),
        ("v | int(base=16)", "0xff", "255"),
        ("v | float | int", "1.5", "1"),
        ("v == 0", "auto", "false"),
        ("v not in [0, '0']", "1", "true"),
        ("v in [1] | map('string')", "1", "true"),
        ("v >= '09' and v <= '10' and 1 < v | int < 11", "10", "true"),
        ("'0' * v | int + '.' + v", "2", "00.2"),
        ("':' in v and v[0] ~ v | length", "[::1]", "[5"),
        ("v | list | join('-')", "ab", "a-b"),
    ],
)
def test_good_input(expression: str, value: str, result: str) -> None:
    assert render(template("{{ " + expression + " }}"), value) == result


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("bool", ["", "2", "null"]),
        ("int", ["", "80 MB", "1.5", "0x10", "1e3"]),
        ("float", ["", "1,5", "nan", "1e999"]),
        ("fromjson", ["", "NaN", "[1e999]"]),
        ("b64decode", ["a", "ä"]),
    ],
)
def test_bad_input_needs_a_default(name: str, values: list[str]) -> None:
    strict, lenient = template("{{ v | " + name + " }}"), template("{{ v | " + name + "(7) }}")
    for value in *values, "secret!":
        with pytest.raises(CallerError, match=r"the value is not .*'/p/a'") as caught:
            render(strict, value)
        assert "secret" not in str(caught.value) and render(lenient, value) == "7"
    with pytest.raises(CallerError, match="'typo' is undefined"):
        render(template("{{ typo | " + name + "(7) }}"), "")


@pytest.mark.parametrize(
    "text",
    [
        "{% if v %}{% include './sub/part' %}{% endif %}",
        "{% include ['late', 'sub/part'] %}",
        "{% extends 'sub/part' %}",
        "{% include 'sub/' ~ v %}{% include 'late' ignore missing %}",
    ],
)
def test_an_edit_has_no_effect(text: str) -> None:
    write_files(".", {"sub/part": "{% include 'inner' %}", "inner": "old", "image": b"\xff"})
    made = template(text)
    write_files(".", {"in.j2": "half", "inner": "half", "late": "half"})
    Path("sub/part").unlink()
    assert render(made, "part") == "old"


@pytest.mark.parametrize(
    ("conversion", "value", "expressions"),
    [
        ("int", "4", ["v == 4", "4.0 != v", "v in [4]", "4 not in [v]", "v is eq 4"]),
        ("int", "4\n", ["v * 2", "2 * v", "v + v"]),
        ("fromjson", '["secret"]', ["v | join", "v | length", "v[0]", "'s' in v", "v == []"]),
        ("fromjson", "[]", ["not v"]),
    ],
)
def test_text_is_no_number_and_no_list(conversion: str, value: str, expressions: list[str]) -> None:
    for expression in expressions:
        text = "{{ " + expression + " }}"
        with pytest.raises(CallerError, match=rf":1: .*`\| {conversion}`.*'/p/a'") as caught:
            render(template(text), value)
        assert "secret" not in str(caught.value)
        render(template(text.replace("v", f"(v | {conversion})")), value)


@pytest.mark.parametrize(
    "expression",
    [
        "v | filesizeformat",
        "v.encode() | filesizeformat",
        "env('TOKEN') | filesizeformat",
        "{}[v]",
        "{}[v[-6:] | upper]",
        "{}[v[-4:] | int]",
        "{}[v.split()]",
        "{}.pop(v)",
        "[].index(v)",
        "{} | attr(v)",
        "[{}] | map(attribute=v) | join",
        "[1] | map(v) | list",
        "('{' ~ v ~ '}').format()",
    ],
)
def test_no_error_shows_a_value(monkeypatch: pytest.MonkeyPatch, expression: str) -> None:
    made = template("{{ " + expression + " }}")
    for value in "hush7391", "it's hush7391", "'\" hush\\\nhush7391", "hush7391" * 100:
        monkeypatch.setenv("TOKEN", value)
        with pytest.raises(CallerError, match="last key used") as caught:
            render(made, value)
        _, message = str(caught.value).split("in.j2:1: ")
        assert "hush" not in message and "7391" not in message


def test_an_error_shows_what_the_template_says() -> None:
    with pytest.raises(CallerError, match="'dict object' has no attribute 'db-host'"):
        render(template("{{ (v | fromjson)['db-host'] }}"), "{}")


def test_numbers_are_not_compared_as_text() -> None:
    with pytest.raises(CallerError, match="not a number"):
        render(template("{{ v > '10' }}"), "9")


def test_a_loop_yields_no_characters() -> None:
    loop = template("{% for item in v %}x{% endfor %}")
    assert render(loop, "") == ""
    for value in '["a"]', "a,b":
        with pytest.raises(CallerError, match="not a list"):
            render(loop, value)


def test_templates_are_replaced_together(caplog: pytest.LogCaptureFixture) -> None:
    write_files(".", {"a": "old", "b": "{% include 'part' %}", "part": "old"})
    files = RenderedFiles({Path(f"{name}.out"): Template(name) for name in "ab"}, "", "", 1, None)
    for part, result in ("{% if", "old"), ("new", "new"):
        write_files(".", {"a": "new", "part": part})
        files.read_templates()
        assert [render(template, "") for template in files.templates.values()] == [result] * 2
    assert "part:1" in caplog.text


@pytest.mark.parametrize(("limit", "most"), [("ENTRIES", 2), ("BYTES", 3)])
def test_the_limits_of_a_folder(monkeypatch: pytest.MonkeyPatch, limit: str, most: int) -> None:
    monkeypatch.setattr(template_files, f"TEMPLATE_FOLDER_{limit}_MAX", most)
    Path("part").write_text("abc")
    template("{% include v %}")
    Path("more").write_text("d")
    template("{% include 'part' %}")
    with pytest.raises(CallerError, match="their own folder"):
        template("{% include v %}")


def test_the_quotes_of_an_exact_import(caplog: pytest.LogCaptureFixture) -> None:
    assert render(template("{{ v | fromjson }}"), '"db"') == "db"
    made = template("{{ v }}")
    assert render(made, "db") == "db" and render(made, "80") == "80" and not caplog.messages
    for _ in range(2):
        assert render(made, '"db"') == '"db"'
    [warning] = caplog.messages
    assert "keep their quotes" in warning


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("{% if (v | fromjson).update %}on{% else %}off{% endif %}", "off"),
        (
            "{{ (v | fromjson).items }} {{ (v | fromjson).keys() | list }}",
            '[1] ["update", "items", "b"]',
        ),
        (
            "{{ (v | fromjson).update }} {{ 'x=' ~ true }} {{ [true, 1] | join(',') }}",
            "false x=true true,1",
        ),
        ("{{ v | fromjson | tojson }}", '{"update": false, "items": [1], "b": "<é\'>"}'),
        ("{{ true | trim }} {{ ['a'] | replace('a', 'b') }}", 'true ["b"]'),
        ("{{ '%s %d' | format(false, 1.5) }} {{ true | title }}", "false 1 True"),
        ("{{ none | tojson }}{{ 1 if false }}", "null"),
    ],
)
def test_a_dot_reads_a_field_and_values_are_spelled_as_json(text: str, expected: str) -> None:
    assert render(template(text), '{"update": false, "items": [1], "b": "<é\'>"}') == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{{ (v | fromjson).copy }}", "has no attribute 'copy'"),
        ("{{ (v | fromjson)['copy'] }}", "has no attribute 'copy'"),
        ("{{ v.upper }}", "has no attribute 'upper'"),
        ("{{ '%s' | format(hostname) }}", "a function can't be printed"),
        ("{{ [1] | map('int') | trim }}", "a generator can't be printed"),
        ("{{ hostname }}", "a function can't be printed"),
        ("{{ [1] | map('string') }}", "a generator can't be printed"),
        ("{{ (v | fromjson).a }}", "null can't be printed"),
        ("{{ 'x' ~ (v | fromjson).a }}", "null can't be printed"),
    ],
)
def test_what_has_no_spelling_is_an_error(text: str, message: str) -> None:
    with pytest.raises(CallerError, match=message):
        render(template(text), '{"a": null}')


def test_format_refuses_both_kinds_of_arguments() -> None:
    with pytest.raises(CallerError):
        render(template("{{ '%(a)s' | format(1, a=2) }}"), "")


def test_a_method_that_is_called_stays_in_the_sandbox() -> None:
    with pytest.raises(CallerError, match="unsafe"):
        render(template("{{ v.__class__.mro() }}"), "x")
    assert render(template("{{ '{0}'.format(v) }}"), "x") == "x"


def test_numbered_items_come_in_the_order_of_their_list() -> None:
    kvs = [SimpleNamespace(key=b"/p/l/%d/x" % n, value=b"%d" % n, metadata=b"") for n in range(12)]
    Path("in.j2").write_text("{{ keys('l').values() | join }} {{ folders('l') | join }}")
    assert Template("in.j2").render(b"/p/", kvs) == b"01234567891011 01234567891011"


@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_a_template_keeps_its_line_endings(end: str) -> None:
    Path("in.j2").write_bytes(f"a{end}{{{{ key('a') }}}}{end}".encode())
    assert render(Template("in.j2"), "x\ny") == f"a{end}x\ny{end}"

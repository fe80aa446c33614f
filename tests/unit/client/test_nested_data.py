"""`mirror.nested()`. The tests of exports cover the same code with generated documents."""

import json

import pytest

from tests.unit.client.filled_mirror import filled_mirror

TYPED = "8080", "-0.5", "true", "null", "{}", "[]", '[1.10,"ä\\n",{"a":null}]', "9" * 15
TEXT = "", "010", "1.10", "1e3", "tRUE", "[1, 2]", "[NaN]", '[{"a":1,"a":2}]', '{"a":1}', "9" * 16


def test_a_value_gets_a_type_only_if_nothing_is_lost() -> None:
    for text in (*TYPED, "[" * 40 + "]" * 40):
        assert repr(filled_mirror("", {"a": text}).nested()) == repr({"a": json.loads(text)})
    for text in (*TEXT, "[" * 41 + "]" * 41, "[" * 100_000, '["\\ud800"]'):
        assert filled_mirror("", {"a": text}).nested() == {"a": text}


def test_the_spellings_of_yaml() -> None:
    for value, spellings in {True: "True TRUE", False: "False FALSE", None: "Null NULL ~"}.items():
        for text in spellings.split():
            assert filled_mirror("", {"a": text}).nested()["a"] is value
    assert filled_mirror("", {"a": "no", "b": "off"}).nested() == {"a": "no", "b": "off"}


@pytest.mark.parametrize("contents", [{"a": '"b"', "c": "1"}, {"a~1b": "1"}])
def test_a_forgotten_exact(contents: dict[str, str]) -> None:
    with pytest.warns(UserWarning, match="pass exact=True") as caught:
        filled_mirror("", contents).nested()
    assert caught[0].filename == __file__


def test_the_prefix_is_a_folder() -> None:
    mirror = filled_mirror("/shop", {"/shop/a/1": "y", "/shop2/b": "", "/shop/a/0": "x"})
    assert mirror.nested() == {"a": {"0": "x", "1": "y"}}
    assert mirror.nested(lists="numbered") == {"a": ["x", "y"]}
    with pytest.raises(ValueError, match="lists must be"):
        mirror.nested(lists="yaml")
    with pytest.warns(UserWarning, match="no keys under"):
        assert filled_mirror("app.", {}).nested() == {}
    with pytest.raises(ValueError, match="only / starts a level"):
        filled_mirror("app.", {"app.port": "1"}).nested()


@pytest.mark.parametrize(
    ("contents", "complaint"),
    [
        ({"/a/b": "1", "/a.b": "1", "/a": "{}"}, "/a/b: /a has a value"),
        ({"/a": b"\xff"}, "/a: the key or its value is not UTF-8"),
        ({"/": "1"}, "is empty"),
        ({"/a" * 2000: "1"}, "deeper than 100"),
    ],
)
def test_keys_that_form_no_tree(contents: dict[str, str], complaint: str) -> None:
    with pytest.raises(ValueError, match=complaint):
        filled_mirror("/", contents).nested()

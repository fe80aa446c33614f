"""The comment of a pull request shows each change of a long value, or says that it doesn't."""

import json
import random
from unittest.mock import Mock

import pytest

from kvnode.cli.pipeline.comment import comment_lines
from kvnode.pipeline import Change, Summary
from kvnode.pipeline.keys import Exclusions, KeyPatterns


def comment(old: str, new: str, key: bytes = b"k") -> str:
    change = Change(key, new.encode(), old.encode())
    plan = Mock(
        kept=None, summary=Summary(changed=1), unchanged=0, revision=1, warnings=[], skipped=[]
    )
    plan.excluded = plan.notes = plan.overriding_nothing = []
    plan.has_origins = False
    plan.stamped_changes = lambda only: [(change, None)] if only == "changed" else []
    plan.overwritten = list
    return "\n".join(comment_lines(plan, shown={key}, options={}))


def side(text: str, sign: str) -> str:
    return "".join(line for line in text.splitlines() if line.startswith(f"    {sign} "))


@pytest.mark.parametrize("count", [25, 600])
@pytest.mark.parametrize("indent", [None, 1])
@pytest.mark.parametrize("seed", range(6))
def test_each_changed_item_is_shown(count: int, indent: int | None, seed: int) -> None:
    old = [f"host-{number}.example.com" for number in range(count)]
    new = old.copy()
    changed = {count - 1, *random.Random(seed).sample(range(count), 2 * seed)}
    for number in changed:
        new[number] = f"evil-{number}.example.com"
    text = comment(json.dumps(old, indent=indent), json.dumps(new, indent=indent))
    assert "not shown" not in text
    assert all(old[at] in side(text, "-") and new[at] in side(text, "+") for at in changed)


def test_one_character_of_a_long_word_and_the_end_of_a_key() -> None:
    text = comment("a" * 9000, "a" * 5000 + "!" + "a" * 4000, key=b"k" * 9000 + b"/port")
    assert "a!a" in text and "(4,941 unchanged characters)" in text and "k/port" in text


def test_what_does_not_fit_is_admitted() -> None:
    assert "not shown" not in comment("a", "b" * 1998)
    assert "(102 characters not shown)" in comment("a", "b" * 2100)
    text = comment("old\n" * 20_000, "new\n" * 20_000)
    assert "new" in side(text, "+") and "more lines not shown" in text and len(text) < 12_000


def test_padding_is_admitted_outside_the_code_block() -> None:
    for padding in " " * 1500, "\n" * 1500:
        assert "not shown.**" in comment("a", f"{padding}evil{padding}").splitlines()[-1]


def test_only_a_real_cut_is_admitted() -> None:
    assert comment("a", "5 characters not shown").endswith("```")
    assert comment("a", "b", key=b"k" * 600).endswith("```")
    assert "not shown.**" in comment("a", "b", key=b"k" * 700)


def test_each_of_many_changes_keeps_its_section() -> None:
    old = "".join(f"[user{number}]\nadmin=no\n" for number in range(100))
    text = comment(old, old.replace("5]\nadmin=no", "5]\nadmin=yes"))
    assert all(f"[user{number}]" in text for number in range(5, 100, 10))


@pytest.mark.parametrize("twin", ["pay\ufe0f", "pay\u3164", "p\u0430y", "\u0440ay", "pa\u0301y"])
def test_text_that_only_looks_the_same_is_escaped(twin: str) -> None:
    assert comment("pay", twin, key=twin.encode()).count(ascii(twin)[1:-1]) == 2


def test_other_languages_stay_readable() -> None:
    assert "café, жизнь, 東京" in comment("", "café, жизнь, 東京")


def test_a_folder_that_is_named_like_the_prefix_reveals_no_other() -> None:
    shown = KeyPatterns(b"shop/", "shop/*")
    assert b"shop/shop/port" in shown and b"shop/db/password" not in shown
    assert b"shop/db/password" in Exclusions(b"shop/", "shop/*")

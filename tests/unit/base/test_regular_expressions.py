"""No regular expression in the package takes memory for each character of its input.

Python's `re` keeps about 100 bytes for each repetition of a group, in case it must backtrack. So
`"(?:[^"\\\\]|\\\\.)*"` needs 400 MiB for a string of 4 MB. A repeat is free of that if it is
possessive (`*+`), has a small upper bound, or repeats a single character.
"""

import ast
import re
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from re import _compiler, _parser  # type: ignore[attr-defined]
from typing import Any

import pytest

import kvnode

PACKAGE = Path(kvnode.__file__).parent
REPEATS_MAX = 10_000
FUNCTIONS = r"re\.(compile|match|fullmatch|search|findall|finditer|split|sub|subn)"
# Cython can't be parsed as Python, so there the pattern must be a literal.
CYTHON_CALL = re.compile(rf"""\b{FUNCTIONS}\(\s*(?P<literal>[rb]*(["'])(\\.|.)*?\3)""")


def repeats_a_group(node: Any) -> bool:
    """Returns whether a parsed pattern has a repeat that keeps a frame for each repetition."""
    match node:
        case (_parser.MAX_REPEAT | _parser.MIN_REPEAT, (_, most, body)) if most > REPEATS_MAX:
            return not _compiler._simple(body)
        case _parser.SubPattern() | tuple() | list():
            return any(map(repeats_a_group, node))
    return False


def text_of(node: ast.expr, assigned: dict[str, ast.expr]) -> str:
    """Returns the text of an expression. A part that is known only at run time becomes `1`."""
    match node:
        case ast.Constant(value=bytes() as value):
            return value.decode("latin-1")
        case ast.Constant(value=str() as value):
            return value
        case ast.JoinedStr(values=parts):
            return "".join(text_of(part, assigned) for part in parts)
        case ast.FormattedValue(value=value):
            return text_of(value, assigned)
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            return text_of(left, assigned) + text_of(right, assigned)
        case ast.BinOp(left=template, op=ast.Mod()):
            return re.sub("%[sdb]", "1", text_of(template, assigned))
        case ast.Name(id=name) if name in assigned:
            return text_of(assigned[name], {k: v for k, v in assigned.items() if k != name})
    return "1"


def patterns_in(path: Path) -> Iterator[tuple[int, str, int]]:
    """Yields the line, the text and the flags of each pattern in a source file."""
    source = path.read_text()
    if not re.search(rf"\b{FUNCTIONS}\(", source):
        return
    if path.suffix == ".pyx":
        for call in CYTHON_CALL.finditer(source):
            literal = ast.parse(call["literal"], mode="eval").body
            yield source.count("\n", 0, call.start()) + 1, text_of(literal, {}), 0
        return
    nodes = list(ast.walk(ast.parse(source)))
    assigned = {
        ast.unparse(node.targets[0]): node.value for node in nodes if isinstance(node, ast.Assign)
    }
    for node in nodes:
        if isinstance(node, ast.Call) and re.fullmatch(FUNCTIONS, ast.unparse(node.func)):
            is_verbose = re.search(r"\bre\.(X|VERBOSE)\b", ast.unparse(node))
            yield node.lineno, text_of(node.args[0], assigned), re.VERBOSE if is_verbose else 0


def test_no_pattern_keeps_a_frame_for_each_repetition() -> None:
    patterns = [
        (f"{path.relative_to(PACKAGE)}:{line}: {text}", _parser.parse(text, flags))
        for path in sorted([*PACKAGE.rglob("*.py"), *PACKAGE.rglob("*.pyx")])
        for line, text, flags in patterns_in(path)
    ]
    assert len(patterns) > 100
    faulty = [place for place, parsed in patterns if repeats_a_group(parsed)]
    assert not faulty, "make these repeats possessive, or bound them:\n" + "\n".join(faulty)


@pytest.mark.parametrize(
    "pattern",
    [
        "(?:a|bc)*", "(?:a|bc)*?$", "(a)+", "(?:aa){2,}", "x|(?=(?>(?:a|bc)*))",
        "(?:(?:a|bc)*,?)*+", "a*", "[ab]+?$", "(?:a|b)*", "(?:a|bc)*+", "(a)++", "(?:a|bc){0,100}",
        "(?:a+|bc)*+",
    ],
)  # fmt: skip
def test_the_rule_agrees_with_the_measured_memory(pattern: str) -> None:
    compiled, text = re.compile(pattern), "a" * 100_000
    tracemalloc.start()
    try:
        assert compiled.match(text)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert repeats_a_group(_parser.parse(pattern)) == (peak_bytes > len(text))

"""Keeps a template from using text as a boolean, a number or a list.

Every value is text. For Jinja2, "false" is true, "4" * 2 is "44", and "[1]" has three items. It has
no hook for most of that, so `add_checks` puts filters around such expressions. A subclass of str
would not do, because `lower`, `split` and `fromjson` return plain text.

For example, `{% if key("debug") %}` gets a filter around `key("debug")`. The filter passes "true"
on. For "false" it raises an error that advises `| bool`, instead of turning debugging on.
"""

import re
from collections.abc import Callable, Collection
from decimal import Decimal
from functools import partial, wraps
from typing import Any

from jinja2 import nodes
from jinja2.sandbox import SandboxedEnvironment
from jinja2.visitor import NodeTransformer

from kvnode.client.recipes.spellings import YAML_WORDS
from kvnode.sidecar.conversions import CONVERSIONS, UnfitValueError, maybe_bool

# The names of the filters. They have spaces, so that no template can use them.
_TESTED = "tested for truth"
_EQUATED = "tested for equality"
_ORDERED = "tested for order"
_COMPUTED = "used as a number"
_ITERATED = "used as a list"
_INDEXED = "used as a list or as text"
METHOD = "called as a method"
"""The environment must have this filter. `a.b(c)` calls what it returns for a and "b"."""

_ARGUMENTS_BEFORE_TEST = {"select": 0, "reject": 0, "selectattr": 1, "rejectattr": 1}
_LIST_FILTERS = {*_ARGUMENTS_BEFORE_TEST, "groupby", "join", "map", "max", "min", "sort", "unique"}
_LIST_OR_TEXT_FILTERS = "batch", "count", "first", "last", "length", "list", "random", "reverse"
_TEST_OF_OPERATOR = {"gteq": "ge", "lteq": "le", "notin": "in"}  # the others have the same name
_NUMBER = re.compile(r"[-+]?[0-9]+(\.[0-9]+)?")

_Test = Callable[[Any, Any], bool]


def _spells_number(value: object) -> bool:
    return isinstance(value, str) and bool(_NUMBER.fullmatch(value.strip()))


def _spells_null(text: str) -> bool:
    return YAML_WORDS.get(text.strip()) == "null"


def _check_tested(value: object) -> object:
    text = value.strip() if isinstance(value, str) else ""
    is_false_json = text in ("[]", "{}", "0.0") or _spells_null(text)
    if is_false_json or maybe_bool(text) is False:
        conversion = "fromjson" if is_false_json else "bool"
        raise UnfitValueError(
            f"the text {text!r} would count as true; convert it with `| {conversion}`, "
            'or test for empty text with `!= ""`'
        )
    return value


def _check_equated(value: object, other: object) -> object:
    """Refuses a test such as `"80" == 80`, which is false only because one side is text."""
    match value, other:
        case str(text), bool() if maybe_bool(text) is not None:
            raise UnfitValueError(
                f"the text {text.strip()!r} equals neither true nor false; convert it with `| bool`"
            )
        case str(text), None if _spells_null(text):
            raise UnfitValueError(
                f"the text {text.strip()!r} is not none; convert it with `| fromjson`"
            )
        case str(), int() | float():
            _check_computed(value)
        case str(), list() | dict():
            _check_indexed(value)
    return value


def _check_ordered(value: Any, other: Any) -> object:
    """Refuses two numbers whose order as text is wrong: "9" is greater than "10"."""
    are_numbers = _spells_number(value) and _spells_number(other)
    if are_numbers and (value < other) != (Decimal(value) < Decimal(other)):
        _check_computed(value)
    return value


def _check_computed(value: object) -> object:
    if _spells_number(value):
        raise UnfitValueError(
            "the value is text, and not a number; convert it with `| int` or `| float`"
        )
    return value


def _check_iterated(value: object) -> object:
    if isinstance(value, str) and value:
        raise UnfitValueError(
            'the value is text, and not a list; convert it with `| fromjson` or `.split(",")`'
        )
    return value


def _check_indexed(value: object) -> object:
    if isinstance(value, str) and isinstance(CONVERSIONS["fromjson"](value, None), list | dict):
        raise UnfitValueError(
            "the value is the text of a list or a map; convert it with `| fromjson`"
        )
    return value


CHECKS: dict[str, Callable[..., object]] = {
    _TESTED: _check_tested,
    _EQUATED: _check_equated,
    _ORDERED: _check_ordered,
    _COMPUTED: _check_computed,
    _ITERATED: _check_iterated,
    _INDEXED: _check_indexed,
}
"""Filters that return their value, or raise UnfitValueError."""


def add_checks(template: nodes.Template) -> None:
    """Changes a parsed template, so that it calls CHECKS and METHOD, and spells what it joins."""
    for node in list(template.find_all(nodes.Node)):
        for field, check in _checks_by_field(node).items():
            inner = getattr(node, field)
            is_literal = isinstance(inner, nodes.Const) and check != _TESTED  # as in "0" * 8
            if inner is not None and not is_literal:
                setattr(node, field, _filtered(inner, check))
        match node:
            case nodes.Call(node=nodes.Getattr() as dot):
                node.node = _filtered(dot.node, METHOD, dot.attr)
            case nodes.Concat():
                node.nodes = [_filtered(part, "string") for part in node.nodes]
            case nodes.Filter(name="join", node=nodes.Expr() as items, args=[] | [_], kwargs=[]):
                node.node = _filtered(items, "map", "string")
    _ComparisonsToTests().visit(template)


def _filtered(node: nodes.Expr, name: str, *arguments: str) -> nodes.Filter:
    constants = [nodes.Const(argument, lineno=node.lineno) for argument in arguments]
    return nodes.Filter(node, name, constants, [], None, None, lineno=node.lineno)


def _checks_by_field(node: nodes.Node) -> dict[str, str]:
    match node:
        case nodes.If() | nodes.CondExpr():
            return {"test": _TESTED}
        case nodes.For():
            return {"test": _TESTED, "iter": _ITERATED}
        case nodes.And() | nodes.Or():
            return {"left": _TESTED}  # the right side is only passed on
        case nodes.Not():
            return {"node": _TESTED}
        case nodes.Mul():
            return {"left": _COMPUTED, "right": _COMPUTED}
        case nodes.Filter() if node.name in _LIST_FILTERS:
            return {"node": _ITERATED}
        case nodes.Filter() if node.name in _LIST_OR_TEXT_FILTERS:
            return {"node": _INDEXED}
        case nodes.Getitem() if not isinstance(node.arg, nodes.Slice):
            return {"node": _INDEXED}
    return {}


class _ComparisonsToTests(NodeTransformer):
    """Turns `a == b` into `a is eq(b)`, so that the checks of `check_builtins` see both sides."""

    def visit_Compare(self, node: nodes.Compare) -> nodes.Expr:
        self.generic_visit(node)
        if len(node.ops) > 1:  # Python itself refuses text in `1 < a < 9`
            return node
        [right] = node.ops
        name = _TEST_OF_OPERATOR.get(right.op, right.op)
        test = nodes.Test(node.expr, name, [right.expr], [], None, None, lineno=node.lineno)
        return nodes.Not(test, lineno=node.lineno) if right.op == "notin" else test


def check_builtins(jinja: SandboxedEnvironment) -> None:
    """Makes Jinja2's own filters, tests and + call CHECKS.

    `jinja` must have CHECKS as filters, and must intercept +.
    """
    filters: dict[str, Any] = jinja.filters
    tests: dict[str, Any] = jinja.tests
    tested, equated, plain_default = filters[_TESTED], filters[_EQUATED], filters["default"]

    def default(value: object, default_value: object = "", boolean: bool = False) -> object:
        return plain_default(tested(value) if boolean else value, default_value, boolean)

    def compare(check: Callable[..., object], test: _Test, value: object, other: object) -> bool:
        return test(check(value, other), check(other, value))

    def is_in(value: object, seq: Any) -> bool:
        items = filters[_INDEXED](seq) if isinstance(seq, Collection) else list(seq)
        # As in `"80" in [80, 443]`: the types alone rule out a match.
        if all(isinstance(item, str) != isinstance(value, str) for item in items):
            for item in items:
                equated(value, item)
                equated(item, value)
        return value in items

    def add(left: Any, right: Any) -> Any:
        return (filters[_COMPUTED](left) if _spells_number(right) else left) + right

    jinja.binop_table["+"] = add
    filters.update(default=default, d=default)
    for name, count in _ARGUMENTS_BEFORE_TEST.items():
        filters[name] = _with_default_test(filters[name], count)
    tests[_TESTED] = lambda value: bool(tested(value))
    tests["true"] = lambda value: equated(value, True) is True
    tests["false"] = lambda value: equated(value, False) is False
    tests["none"] = lambda value: equated(value, None) is None
    tests["in"] = is_in
    for name in ("sameas", "eq", "equalto", "==", "ne", "!="):
        tests[name] = partial(compare, equated, tests[name])
    for name in ("lt", "lessthan", "<", "le", "<=", "gt", "greaterthan", ">", "ge", ">="):
        tests[name] = partial(compare, filters[_ORDERED], tests[name])


def _with_default_test(select: Callable[..., object], count: int) -> Callable[..., object]:
    """Makes a filter such as `select` use our test for truth, if the template names no test.

    Jinja2's own default would let `values | select` keep the text "false". `count` is the number of
    arguments before the test's name.
    """

    @wraps(select)
    def apply(context: object, items: object, *args: object, **more: object) -> object:
        if len(args) == count:
            args = (*args, _TESTED)
        return select(context, items, *args, **more)

    return apply

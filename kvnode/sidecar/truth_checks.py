"""Keeps a template from taking the text "false" for true. Callers: template, template_files.

Every value is text, and Jinja2 counts any text but "" as true. It has no hook for that test. So
`add_checks` puts a filter around each expression whose truth is tested. A subclass of str would not
do, because `lower`, `split` and `fromjson` return plain text.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from jinja2 import Environment, nodes

from kvnode.sidecar.conversions import maybe_bool

# The names of the filters. They have spaces, so that no template can use them.
_TESTED = "tested for truth"
_COMPARED = "compared with a boolean"

_ARGUMENTS_BEFORE_TEST = {"select": 0, "reject": 0, "selectattr": 1, "rejectattr": 1}


def _check_tested(value: object) -> object:
    if isinstance(value, str) and maybe_bool(value) is False:
        raise ValueError(
            f"the text {value.strip()!r} would count as true; convert it with `| bool`, "
            'or test for empty text with `!= ""`'
        )
    return value


def _check_compared(value: object) -> object:
    if isinstance(value, str) and maybe_bool(value) is not None:
        raise ValueError(
            f"the text {value.strip()!r} equals neither true nor false; convert it with `| bool`"
        )
    return value


CHECKS = {_TESTED: _check_tested, _COMPARED: _check_compared}
"""The filters that `add_checks` uses. Each returns its value, or raises ValueError."""


def add_checks(template: nodes.Template) -> None:
    """Changes a parsed template, so that it calls CHECKS."""
    for node in list(template.find_all(nodes.Node)):
        match node:
            case nodes.If() | nodes.CondExpr() | nodes.For() if node.test:
                _wrap(node, "test", _TESTED)
            case nodes.And() | nodes.Or():
                _wrap(node, "left", _TESTED)  # the right side is only passed on
            case nodes.Not():
                _wrap(node, "node", _TESTED)
            case nodes.Compare(ops=[nodes.Operand(expr=nodes.Const(value=bool()))]):
                _wrap(node, "expr", _COMPARED)
            case nodes.Compare(expr=nodes.Const(value=bool()), ops=[operand]):
                _wrap(operand, "expr", _COMPARED)


def _wrap(parent: nodes.Node, field: str, check: str) -> None:
    inner = getattr(parent, field)
    outer = nodes.Filter(
        inner, check, [], [], None, None, lineno=inner.lineno, environment=inner.environment
    )
    setattr(parent, field, outer)


def guard_builtins(jinja: Environment) -> None:
    """Makes Jinja2's own filters and tests call CHECKS, which `jinja` must have as filters."""
    filters: dict[str, Any] = jinja.filters
    tests: dict[str, Any] = jinja.tests
    tested, compared, plain_default = filters[_TESTED], filters[_COMPARED], filters["default"]

    def default(value: object, default_value: object = "", boolean: bool = False) -> object:
        return plain_default(tested(value) if boolean else value, default_value, boolean)

    def comparing(test: Callable[[object, object], bool]) -> Callable[[object, object], bool]:
        return lambda one, other: test(compared(one) if isinstance(other, bool) else one, other)

    filters.update(default=default, d=default)
    for name, count in _ARGUMENTS_BEFORE_TEST.items():
        filters[name] = _with_default_test(filters[name], count)
    tests[_TESTED] = lambda value: bool(tested(value))
    tests["true"] = lambda value: compared(value) is True
    tests["false"] = lambda value: compared(value) is False
    for name in ("sameas", "eq", "equalto", "==", "ne", "!="):
        tests[name] = comparing(tests[name])


def _with_default_test(select: Callable[..., object], count: int) -> Callable[..., object]:
    """Without the name of a test after `count` arguments, `select` would test for truth itself."""

    @wraps(select)
    def apply(context: object, items: object, *args: object, **more: object) -> object:
        if len(args) == count:
            args = (*args, _TESTED)
        return select(context, items, *args, **more)

    return apply

"""`@public`: checks the arguments of the client's public functions, and completes their help.

The annotation of a parameter selects its check in CHECKS. A wrong type raises TypeError, and a bad
value raises ValueError, before anything is sent. A function with an unknown annotation fails on
import, so no parameter can go unchecked. An asynchronous generator becomes a `FiniteStream`.

Type-checking libraries take longer to import than a whole `kvnode get`, and accept a str as a
sequence of strings.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime, timedelta
from functools import lru_cache, partial, wraps
from inspect import CO_VARARGS, isasyncgenfunction, iscoroutinefunction
from os import PathLike, fspath
from types import FunctionType
from typing import Any, cast

from kvnode.base.text.times import as_time
from kvnode.client.credentials import Credentials
from kvnode.client.messages import (
    Condition,
    Operation,
    RangeGuard,
    WrongTypeError,
    as_bytes,
    wrong_type,
)
from kvnode.client.misuse import FiniteStream
from kvnode.client.results import GrantResult, LeaseStatus
from kvnode.client.shared_docstrings import complete_help
from kvnode.client.type_hints import annotator

Check = Callable[[Any], Any]
"""Returns the value to use in place of an argument. Errors: TypeError, ValueError."""


class OutOfRangeError(ValueError):
    """A number is too large or too small. `public` puts the argument's name before the message."""


def _instance(kind: type | tuple[type, ...], expected: str) -> Check:
    def check(value: Any) -> Any:
        if not isinstance(value, kind):
            raise wrong_type(expected, value)
        return value

    return check


def integer(value: Any, least: int = -1 << 63, most: int = (1 << 63) - 1) -> int:
    """Checks an integer, by default a signed 64-bit one."""
    if isinstance(value, bool) or not hasattr(value, "__index__"):
        raise wrong_type("an int", value)
    number = operator.index(value)
    if not least <= number <= most:
        raise OutOfRangeError(f"must be between {least} and {most}, not {number}")
    return number


def lease_id(value: Any) -> int:
    """Checks a lease or its ID, and returns the ID."""
    is_kept_alive = hasattr(type(value), "alive")  # those classes are imported on first use
    is_lease = is_kept_alive or isinstance(value, (GrantResult, LeaseStatus))
    return integer(int(value) if is_lease else value)


def when(value: Any) -> int | datetime:
    """Checks a revision or a time. A number in a str is neither, as it may be meant as either."""
    if type(value) is int or hasattr(value, "__index__"):
        return integer(value)
    if not isinstance(value, (datetime, timedelta, str)):
        raise wrong_type("an int or a time", value)
    if isinstance(value, str) and value.isdecimal():
        raise wrong_type("an int", value)
    try:
        return as_time(value)
    except ValueError as error:
        raise OutOfRangeError(error) from None


def _seconds(value: Any) -> float:
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise wrong_type("a number of seconds", value)
    if not value >= 0:
        raise OutOfRangeError(f"must be 0 seconds or more, not {value}")
    return value


def _str(value: Any) -> str:
    if not isinstance(value, str):
        raise wrong_type("a str", value)
    value.encode()  # a lone surrogate fails here, and not later in the background
    return value


def _kind(value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise wrong_type("a kvnode.base.codes.Kind", value)
    if not 0 <= value <= 255:
        raise OutOfRangeError(f"must be between 0 and 255, not {value}")
    return value


def _function(value: Any) -> Any:
    if not callable(value):
        raise wrong_type("a function", value)
    return value


def _plain_function(value: Any) -> Any:
    if iscoroutinefunction(value):
        raise WrongTypeError("must be a plain function, because it is not awaited")
    return _function(value)


def _with_attribute(attribute: str, expected: str) -> Check:
    def check(value: Any) -> Any:
        if not hasattr(type(value), attribute):
            raise wrong_type(expected, value)
        return value

    return check


def _iterable(value: Any) -> Iterable[Any]:
    if isinstance(value, (str, bytes, bytearray, Mapping)) or not isinstance(value, Iterable):
        raise wrong_type("a list or another iterable of items", value)
    return value


def _list_of(check_item: Check) -> Check:
    """The check consumes an iterator, so that the caller's generator runs in its own thread."""

    def check(value: Any) -> list[Any]:
        items = list(_iterable(value))
        try:
            return list(map(check_item, items))
        except WrongTypeError as error:
            raise WrongTypeError(f"has an item that {error}") from None

    return check


def _pairs(value: Any) -> Any:
    """The pairs may not fit into memory, so each is checked when it is read."""
    return value.items() if isinstance(value, Mapping) else _iterable(value)


def _mapping(value: Any, check_item: Check = as_bytes) -> dict[bytes, Any]:
    if not isinstance(value, Mapping):
        raise wrong_type("a mapping of keys to values", value)
    if check_item is as_bytes and {*map(type, value), *map(type, value.values())} == {bytes}:
        return dict(value)  # a fifth of the time of the calls below
    return {as_bytes(key): check_item(item) for key, item in value.items()}


def _range_guard(value: Any) -> RangeGuard:
    if not isinstance(value, RangeGuard):
        raise wrong_type("a RangeGuard", value)
    key, range_end, key_count, allow_new = value
    return RangeGuard(
        as_bytes(key), as_bytes(range_end), integer(key_count, least=0), _bool(allow_new)
    )


def _credentials(value: Any) -> Credentials:
    if not isinstance(value, Credentials):
        raise wrong_type("a kvnode.Credentials", value)
    return value.checked()


_bool = _instance(bool, "True or False")
_path = _instance((str, PathLike), "a path")
_strings = _list_of(_str)
_bytes = _instance(bytes, "bytes")

CHECKS: dict[str, Check] = {
    "bool": _bool,
    "bool | Literal[0, 1]": lambda value: bool(value) if value in (0, 1) else _bool(value),
    "int": integer,
    "When": when,
    "Unsigned": partial(integer, least=0, most=(1 << 64) - 1),
    "float": _seconds,
    "float | Literal[-1]": lambda value: value if value == -1 else _seconds(value),
    "str": _str,
    "bytes": _bytes,
    "Data": as_bytes,
    "Kind": _kind,
    "Progress": _plain_function,
    "SupportsInt": lease_id,
    "Guard": _with_attribute("condition", "a lock or a leadership"),
    "Credentials": _credentials,
    "Condition": _instance(Condition, 'a condition, such as kvnode.version("a") == 0'),
    "Sequence[Operation]": _list_of(_instance(Operation, 'an operation, such as kvnode.get("a")')),
    "Sequence[str]": _strings,
    "Iterable[bytes]": _list_of(_bytes),
    "Iterable[Data]": _list_of(as_bytes),
    "Iterable[Sequence[Data]]": _list_of(_list_of(as_bytes)),
    "Iterable[RangeGuard]": _list_of(_range_guard),
    "Mapping[Any, Any]": _mapping,
    "Mapping[Any, SupportsInt]": partial(_mapping, check_item=lease_id),
    "Mapping[Any, Any] | Iterable[tuple[Data, Data]]": _pairs,
    "str | Sequence[str]": lambda value: value if isinstance(value, str) else _strings(value),
    "str | PathLike[str]": lambda value: fspath(_path(value)),
    "str | Probe": lambda value: value if callable(value) else _str(value),
    "str | Token": lambda value: value if callable(value) else _str(value),
}


def _check_for(annotation: str) -> Check:
    if annotation.endswith(" | None"):
        check = _check_for(annotation.removesuffix(" | None"))
        return lambda value: None if value is None else check(value)
    if annotation.startswith("Callable"):
        return _function if "Awaitable" in annotation else _plain_function
    return CHECKS[annotation]


def argument_checker(function: Any) -> Callable[[tuple[Any, ...], dict[str, Any]], list[Any]]:
    """Returns `check(args, kwargs)`, which returns the new args and updates kwargs in place."""
    code = function.__code__
    checks = {
        name: _check_for(annotation)
        for name, annotation in function.__annotations__.items()
        if name != "return"
    }
    count = code.co_argcount
    positional = code.co_varnames[:count]
    # The name of *args, if there is one, follows those of the keyword-only parameters.
    rest = code.co_varnames[count + code.co_kwonlyargcount] if code.co_flags & CO_VARARGS else ""

    @lru_cache
    def steps(given: int) -> list[tuple[int, str, Check]]:
        # Python itself reports unknown and surplus arguments.
        names = [positional[index] if index < count else rest for index in range(given)]
        return [(index, name, checks[name]) for index, name in enumerate(names) if name in checks]

    def check(args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[Any]:
        checked = [*args]
        try:
            for index, name, check_one in steps(len(args)):  # noqa: B007
                checked[index] = check_one(args[index])
            for name in kwargs:
                if name in checks:
                    kwargs[name] = checks[name](kwargs[name])
        except (WrongTypeError, OutOfRangeError) as error:
            # Other errors come from the caller's iterator or signal handler, and pass unchanged.
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"{function.__name__}() argument '{name}' {error}") from None
        return checked

    return check


def public[T](target: T) -> T:
    """Decorates a function, or each public method of a class. See the module's docstring."""
    if isinstance(target, type):
        for name, method in list(vars(target).items()):
            decorated = hasattr(method, "__wrapped__") or hasattr(method, "__signature__")
            if isinstance(method, FunctionType) and not name.startswith("_") and not decorated:
                setattr(target, name, public(method))
        return target
    function: Any = target
    text = complete_help(function.__doc__ or "", function.__annotations__)
    function.__doc__ = text
    check = argument_checker(function)

    def call(*args: Any, **kwargs: Any) -> Any:
        return function(*check(args, kwargs), **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await function(*check(args, kwargs), **kwargs)

    def call_stream(*args: Any, **kwargs: Any) -> FiniteStream:
        return FiniteStream(call(*args, **kwargs))

    wrapper: Any
    if isasyncgenfunction(function):
        wrapper = wraps(function)(call_stream)
    else:
        wrapper = wraps(function)(call_async if iscoroutinefunction(function) else call)
    wrapper.__annotate__ = annotator(function)
    return cast(T, wrapper)

"""Renders a Jinja2 template with the keys of one revision.

A template reads keys through functions. With a mapping, Jinja2 would answer a missing key named
"items" with the method of that name. Bytes that are not UTF-8 reach the output unchanged.
"""

import logging
import os
import re
import socket
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable
from functools import cached_property, partial
from inspect import isbuiltin
from traceback import extract_tb
from typing import Any

from kvnode.base.errors import CallerError
from kvnode.base.extras import need
from kvnode.client.recipes.key_codec import Codec
from kvnode.client.results import KeyValue
from kvnode.sidecar.conversions import CONVERSIONS, REQUIRED, UnfitValueError

need("render", "jinja2", "`kvnode render`")

# ruff: noqa: E402
from jinja2 import StrictUndefined, TemplateNotFound, TemplateSyntaxError
from jinja2.sandbox import SandboxedEnvironment

from kvnode.sidecar.printing import PRINTING, printed
from kvnode.sidecar.template_files import TemplateFiles
from kvnode.sidecar.type_checks import CHECKS, METHOD, check_builtins

_CAUSES: dict[type, str] = {
    TemplateNotFound: "template not found: ",
    UnicodeDecodeError: "a template must be UTF-8: ",
}
_LITERAL = re.compile(r"""(?<!\w)(?:b?(['"])(?P<text>(?:\\.|(?!\1).)*+)\1?|\d[\w.]*)""", re.DOTALL)
"""A number or a quoted text in a message. Python may have cut off the closing quote."""
_NUMBER = re.compile(rb"(?<![^/])[0-9]+(?![^/])")  # a whole name between slashes
_TYPE_NAME = re.compile(r"None|[\w.]+ object")


def _text(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")


def _bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _in_order(names: Iterable[bytes]) -> list[bytes]:
    """Sorts names so that hosts/2 comes before hosts/10, as in their list."""
    return sorted(names, key=partial(_NUMBER.sub, lambda number: number[0].zfill(20)))


def _env(name: str, default: object = REQUIRED) -> object:
    value = os.environ.get(str(name), default)
    if value is REQUIRED:
        raise _MissingError(f"the environment variable {name} is not set")
    return value


def _values(codec: Codec, kvs: Iterable[KeyValue]) -> dict[bytes, bytes]:
    """Errors: CallerError if two keys get the same name, as a/b and a~1b do."""
    values = {}
    for kv in kvs:
        key, value = codec.as_text(kv)
        if key in values:
            raise CallerError(
                f"two keys are named {_text(key)!r} without their escapes; delete one"
            )
        values[key] = value
    return values


class _ShortText(str):
    """A text of at most one character, in an object of its own.

    The key of a value is looked up by the value's `id`. But Python shares one object among all
    texts such as "0". If two keys had that value, an error could name the wrong key.
    """


class _MissingError(Exception):
    """A key or a variable does not exist. The message names it."""


class _TrackingEnvironment(SandboxedEnvironment):
    """Follows values through filters and lookups, so that an error can name their key.

    In `key("port") | trim | int`, the filter `int` sees only a text. So this remembers the key of
    each value by the value's `id`, and a filter's result inherits the key of its input.
    """

    intercepted_binops = frozenset("+")

    def __init__(self, files: TemplateFiles) -> None:
        super().__init__(
            loader=files, undefined=StrictUndefined, keep_trailing_newline=True, finalize=printed
        )
        self.globals.update(env=_env, hostname=socket.gethostname)
        self.filters.update(CONVERSIONS | CHECKS | PRINTING)
        for name in (*CONVERSIONS, *CHECKS, "trim", "lower", "upper"):
            self.filters[name] = partial(self._convert, self.filters[name])
        self.filters[METHOD] = self.method
        check_builtins(self)
        self.forget()

    def forget(self) -> None:
        """Forgets all values."""
        self.last_key = b""
        self._origins: dict[int, tuple[bytes, object]] = {}  # holding a value reserves its id

    def note(self, key: bytes, value: Any) -> Any:
        """Records that a value comes from `key`, and returns the value."""
        if type(value) is str and len(value) <= 1:
            value = _ShortText(value)
        self.last_key = key
        self._origins[id(value)] = key, value
        return value

    def note_folder(self, folder: bytes) -> None:
        """Records that the template has listed a folder, so that an error names it."""
        self.last_key = folder

    def getattr(self, obj: Any, attribute: str) -> Any:
        """Outside a call, job.update is a field, and never the method of a dict."""
        return self.getitem(obj, attribute)

    def getitem(self, obj: Any, argument: Any) -> Any:
        return self._convert(self._field, obj, argument)

    def method(self, obj: Any, name: str) -> Any:
        """Returns what `obj.name(...)` calls."""
        return self._convert(super().getattr, obj, name)

    def _field(self, obj: Any, name: Any) -> Any:
        found = super().getitem(obj, name)
        return self.undefined(obj=obj, name=name) if isbuiltin(found) else found

    def _convert(self, function: Callable[..., Any], value: Any, *args: Any, **more: Any) -> Any:
        if id(value) not in self._origins:
            return function(value, *args, **more)
        self.last_key, _ = self._origins[id(value)]
        return self.note(self.last_key, function(value, *args, **more))


class _KeyFunctions:
    """The functions that a template calls. Names are relative to the prefix."""

    def __init__(
        self, prefix: bytes, values: dict[bytes, bytes], jinja: _TrackingEnvironment
    ) -> None:
        self._jinja = jinja
        self._prefix = prefix
        self._values = values
        # The keys that the template has named with their prefix, as in key("/web/port", 80) below
        # /web/. That means /web/web/port, so the template silently got its default.
        self.whole_keys: set[bytes] = set()
        self.empty_folders: set[bytes] = set()

    def key(self, name: str, default: object = REQUIRED) -> object:
        """Returns the value of a key."""
        key = self._whole(name)
        if key in self._values:
            return self._value(key)
        if default is REQUIRED:
            raise _MissingError(f"the key {_text(key)!r} does not exist")
        if _bytes(str(name)) in self._values:
            self.whole_keys.add(_bytes(str(name)))
        return default

    def keys(self, folder: str = "") -> dict[str, str]:
        """Returns all keys below a folder with their values, in order, and relative to it."""
        start, names = self._list(folder)
        values = {_text(name): self._value(start + name) for name in _in_order(names)}
        self._jinja.note_folder(start)
        return values

    def folders(self, folder: str = "") -> list[str]:
        """Returns the names of the folders directly below a folder, in order."""
        start, names = self._list(folder)
        self._jinja.note_folder(start)
        firsts = dict.fromkeys(name[:end] for name in names if (end := name.find(b"/")) >= 0)
        return [*map(_text, _in_order(firsts))]

    def _list(self, folder: str) -> tuple[bytes, list[bytes]]:
        """Returns a folder's whole key, and the rest of each key below it."""
        start = self._whole(folder)
        if start and not start.endswith(b"/"):
            start += b"/"
        first = bisect_right(self._sorted, start)
        end = bisect_left(self._sorted, start[:-1] + b"0") if start else None  # 0 follows /
        names = [key[len(start) :] for key in self._sorted[first:end]]
        if not names:
            self.empty_folders.add(start)
        return start, names

    def _value(self, key: bytes) -> Any:
        return self._jinja.note(key, _text(self._values[key]))

    def _whole(self, name: str) -> bytes:
        text = str(name)  # this fails for an undefined variable
        return self._prefix + _bytes(text.removeprefix("/") if self._prefix else text)

    @cached_property
    def _sorted(self) -> list[bytes]:
        return sorted(self._values)


class Template:
    """A template file, which may include files below its folder. All are read once, here.

    exact: the template sees the keys without the escapes and the quotes of an exact import.

    Errors: CallerError if it can't be read or parsed.
    """

    def __init__(self, path: str, exact: bool = False) -> None:
        self.path = path
        self.exact = exact
        self._warnings: list[str] = []  # of the last rendering
        folder, name = os.path.split(os.path.abspath(path))
        self._files = TemplateFiles(folder)
        self._jinja = _TrackingEnvironment(self._files)
        if not os.path.isfile(path):
            raise CallerError(f"template not found: {path} is not a file")
        try:
            self._files.read(self._jinja, name)
            self._template = self._jinja.get_template(name)
        except Exception as error:
            raise self._explain(error, str(error)) from None

    def __str__(self) -> str:
        return self.path

    def read_again(self) -> Template:
        """Returns the template as its files are now. Errors: CallerError."""
        return Template(self.path, self.exact)

    def render(self, prefix: bytes, kvs: Collection[KeyValue]) -> bytes:
        """Returns the file's contents. Errors: CallerError, which names the line and the key."""
        codec = Codec(prefix, self.exact)
        keys = _KeyFunctions(prefix, _values(codec, kvs), self._jinja)
        try:
            text = self._template.render(key=keys.key, keys=keys.keys, folders=keys.folders)
            self._warn(codec, keys, kvs)
            return _bytes(text)
        except Exception as error:  # a template can raise anything, such as ZeroDivisionError
            raise self._explain(error, self._without_values(error)) from None
        finally:
            self._jinja.forget()

    def _warn(self, codec: Codec, keys: _KeyFunctions, kvs: Iterable[KeyValue]) -> None:
        """Logs likely mistakes, unless the last rendering has done so."""
        warnings = [
            f"key({_text(key)!r}) gives its default; leave the prefix out of the name"
            for key in sorted(keys.whole_keys)
            if self._files.mentions(_text(key))
        ]
        # Both warnings are only for names that stand in a template. A name that was computed from
        # values is no typing error, and printing it could reveal a secret.
        warnings += [
            f"there are no keys under {_text(folder)!r}"
            for folder in sorted(keys.empty_folders - {codec.prefix})
            if self._files.mentions(_text(folder.removeprefix(codec.prefix)[:-1]))
        ]
        if not self._files.mentions("fromjson") and codec.seems_to_lack_exact(kvs):
            warnings.append(
                "values are JSON, so texts keep their quotes; after an exact import, add --exact"
            )
        for text in warnings:
            if text not in self._warnings:
                logging.getLogger("kvnode").warning("%s: %s", self.path, text)
        self._warnings = warnings

    def _without_values(self, error: Exception) -> str:
        """Returns an error's message. Python and Jinja2 quote values, which may be secret.

        A search for the values would miss those that were cut or decoded. So this hides every
        literal that does not come from a template.
        """

        def hide(literal: re.Match[str]) -> str:
            text = literal["text"] or literal[0]
            is_public = _TYPE_NAME.fullmatch(text) or self._files.mentions(text)
            return literal[0] if is_public else "(hidden)"

        has_only_names = isinstance(error, UnfitValueError | _MissingError | TypeError | OSError)
        return str(error) if has_only_names else _LITERAL.sub(hide, str(error))

    def _explain(self, error: Exception, message: str) -> CallerError:
        if isinstance(error, TemplateSyntaxError):
            return CallerError(f"{error.filename}:{error.lineno}: {error.message}")
        places = [
            f"{frame.filename}:{frame.lineno}"
            for frame in extract_tb(error.__traceback__)
            if frame.name.startswith(("top-level template", "template", "block "))
        ]
        cause = _CAUSES.get(type(error), "") + message
        if self._jinja.last_key and not isinstance(error, _MissingError | TemplateNotFound):
            cause += f" (the last key used was {_text(self._jinja.last_key)!r})"
        return CallerError(f"{places[-1] if places else self.path}: {cause}")

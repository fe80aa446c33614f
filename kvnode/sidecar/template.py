"""Renders a Jinja2 template with the keys of one revision. Caller: rendering.

A template reads keys through functions. With a mapping, Jinja2 would answer a missing key named
"items" with the method of that name. Bytes that are not UTF-8 reach the output unchanged.
"""

from __future__ import annotations

import json
import os
from bisect import bisect_left
from collections.abc import Iterable
from functools import cached_property
from itertools import takewhile
from traceback import extract_tb

from kvnode.base.errors import CallerError
from kvnode.base.extras import need
from kvnode.client.results import KeyValue

need("render", "jinja2", "`kvnode render`")

# ruff: noqa: E402
from jinja2 import FileSystemLoader, StrictUndefined, TemplateNotFound, TemplateSyntaxError
from jinja2.sandbox import SandboxedEnvironment

_REQUIRED = object()
_CAUSES: dict[type, str] = {
    json.JSONDecodeError: "the value is not JSON: ", TemplateNotFound: "template not found: ",
    UnicodeDecodeError: "a template must be UTF-8: "}


def _text(data: bytes) -> str:
    return data.decode(errors="surrogateescape")


def _bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


class _Keys:
    """The functions that a template calls. Names are relative to the prefix."""

    def __init__(self, prefix: bytes, kvs: Iterable[KeyValue]) -> None:
        self._prefix = prefix
        self._values = {kv.key: kv.value for kv in kvs}

    def key(self, name: str, default: object = _REQUIRED) -> object:
        """Returns the value of a key."""
        key = self._whole(name)
        if key in self._values:
            return _text(self._values[key])
        if default is _REQUIRED:
            raise LookupError(f"the key {_text(key)!r} does not exist")
        return default

    def keys(self, folder: str = "") -> dict[str, str]:
        """Returns all keys below a folder with their values, in order, and relative to it."""
        start = self._whole(folder)
        start += b"/" if start and not start.endswith(b"/") else b""
        later = self._sorted[bisect_left(self._sorted, start) :]
        return {_text(key[len(start) :]): _text(self._values[key])
                for key in takewhile(lambda key: key.startswith(start), later) if key != start}

    def folders(self, folder: str = "") -> list[str]:
        """Returns the names of the folders directly below a folder, in order."""
        return sorted({name.partition("/")[0] for name in self.keys(folder) if "/" in name})

    def _whole(self, name: str) -> bytes:
        text = str(name)    # this fails for an undefined variable
        return self._prefix + _bytes(text.removeprefix("/") if self._prefix else text)

    @cached_property
    def _sorted(self) -> list[bytes]:
        return sorted(self._values)


class Template:
    """A template file, which may include files below its folder. It is read again if it changes.

    Errors: CallerError if it can't be read or parsed.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        folder, self._name = os.path.split(os.path.abspath(path))
        self._jinja = SandboxedEnvironment(
            loader=FileSystemLoader(folder), undefined=StrictUndefined, keep_trailing_newline=True)
        self._jinja.filters["fromjson"] = json.loads
        if not os.path.isfile(path):
            raise CallerError(f"template not found: {path} is not a file")
        try:
            self._jinja.get_template(self._name)
        except Exception as error:
            raise self._explain(error) from None

    def render(self, prefix: bytes, kvs: Iterable[KeyValue]) -> bytes:
        """Returns the file's contents. Errors: CallerError, which names the line and the cause."""
        keys = _Keys(prefix, kvs)
        try:
            return _bytes(self._jinja.get_template(self._name).render(
                key=keys.key, keys=keys.keys, folders=keys.folders))
        except Exception as error:      # a template can raise anything, such as ZeroDivisionError
            raise self._explain(error) from None

    def _explain(self, error: Exception) -> CallerError:
        if isinstance(error, TemplateSyntaxError):
            return CallerError(f"{error.filename}:{error.lineno}: {error.message}")
        places = [f"{frame.filename}:{frame.lineno}" for frame in extract_tb(error.__traceback__)
                  if frame.name.startswith(("top-level template", "template", "block "))]
        what = _CAUSES.get(type(error), "")
        return CallerError(f"{places[-1] if places else self._path}: {what}{error}")
